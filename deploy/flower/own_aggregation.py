"""Finds the places at which an app's own code reads the replies of its nodes.

On Flower's engine, hierfl has no code in the cloud's ServerApp, so an edge can neither relay nor
watch what the ServerApp does with the edge's mean. The app's files are all that an edge has.
"""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

_AGGREGATING_METHODS = ("aggregate_train", "aggregate_fit")

_RECEIVING_FUNCTIONS = ("send_and_receive", "pull_messages", "fit_clients")

_HARMLESS_FUNCTIONS = (*_AGGREGATING_METHODS, "aggregate_evaluate", "len")
"""The functions that may get replies; an app's own aggregating methods are searched as well."""


def find_own_aggregations(files: Iterable[Path]) -> Iterator[str]:
    """Yield "FILE, line N" wherever replies are not just counted, or handed to a strategy."""
    for file in files:
        with suppress(SyntaxError, ValueError):  # a file that does not parse cannot be imported
            for line in sorted({*_iter_reading_lines(ast.parse(file.read_bytes()))}):
                yield f"{file.name}, line {line}"


def _iter_reading_lines(module: ast.Module) -> Iterator[int]:
    parents = {child: part for part in ast.walk(module) for child in ast.iter_child_nodes(part)}
    for part in ast.walk(module):
        match part:
            case ast.FunctionDef(name=name, args=arguments) if name in _AGGREGATING_METHODS:
                # The replies follow `self` and the round, unless `*args` or `**kwargs` take them.
                catch_alls = filter(None, [arguments.vararg, arguments.kwarg])
                for holder in arguments.args[2:3] or catch_alls:
                    for use in _list_uses(holder.arg, part):
                        yield from _follow_replies(use, parents, {holder.arg})
            case ast.Call(func=function) if _get_name(function) in _RECEIVING_FUNCTIONS:
                yield from _follow_replies(part, parents, set())
            case ast.Assign(targets=[target]) if _get_name(target) in _AGGREGATING_METHODS:
                yield part.lineno


def _follow_replies(
    replies: ast.expr | ast.keyword, parents: Mapping[ast.AST, ast.AST], followed: set[str]
) -> Iterator[int]:
    """Yield the lines that read an expression's replies; `followed` has the known variables."""
    parent = parents[replies]
    match parent:
        case ast.Starred() | ast.keyword() | ast.Call(func=ast.Name(id="list")):
            yield from _follow_replies(parent, parents, followed)
        case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
            if name not in followed:
                scope: ast.AST = parent
                while not isinstance(scope, ast.FunctionDef | ast.Module):
                    scope = parents[scope]
                for use in _list_uses(name, scope):
                    yield from _follow_replies(use, parents, followed | {name})
        case ast.Call(func=function) if _get_name(function) in _HARMLESS_FUNCTIONS:
            pass
        case ast.If() | ast.UnaryOp(op=ast.Not()):  # a test for no replies
            pass
        case _:
            yield replies.lineno


def _list_uses(variable: str, scope: ast.AST) -> list[ast.Name]:
    names = (part for part in ast.walk(scope) if isinstance(part, ast.Name))
    return [name for name in names if name.id == variable and isinstance(name.ctx, ast.Load)]


def _get_name(expression: ast.expr) -> str:
    """Return the name of a variable or of an attribute; "" for any other expression."""
    match expression:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name
    return ""
