"""Keeps the secrets of a topology out of what is shown, logged or passed on.

The secrets are the whole values of `SECRET_KEYS` and of options with names such as `password`, and
the logins in any URL or connection string. All that is shared goes through `hide_value_secrets`.
"""

from __future__ import annotations

import re
from typing import Any
from urllib.parse import unquote

HIDDEN = "***"
"""What stands in place of a secret."""

SECRET_KEYS = ("notify", "meter", "metrics.mlflow", "metrics.otlp")
"""The keys whose values are commands or addresses, any part of which may be a token."""

_CREDENTIAL_NAMES = r"password|passwd|passphrase|pwd|secret|(api|access|secret|account)[_-]?key"
_CREDENTIAL_KEY_PATTERN = re.compile(
    rf"(.*[._-])?({_CREDENTIAL_NAMES}|authorization|(access|api|auth|hf)[_-]?token)"
    # For a model, a token is a word of a text.
    r"|(data\.dataset\.options|app)\.(.*\.)?token|cloud\.strategy\..*token",
    re.IGNORECASE,
)
# Such an option is a secret only if it is a text: `num_secrets: 3` is none.
_CREDENTIAL_WORD_PATTERN = re.compile(
    rf"({_CREDENTIAL_NAMES}|private[_-]?key)s?$|password[_-](?!col|env|file|path|var)\w+$",
    re.IGNORECASE,
)
_PARAMETER_PATTERN = re.compile(
    rf"((?:{_CREDENTIAL_NAMES}|[?&]\w*token|\bsig|signature)=)('[^']*'|[^&;\s]+)", re.IGNORECASE
)
_INLINE_KEY_PATTERN = re.compile(r"""([\w.-]+)["']?\s*:(?!//)\s*""")
_LOGIN_PATTERN = re.compile(r"(?<=://)([^/\s:]*:\S*|[^/\s]*)(?=@)")
# Up to the last @, since users also write passwords with / or @ that they should have encoded.
# The user in an address for ssh is no secret, and belongs to commands that are to be copied.
_URL_USER_PATTERN = re.compile(r"(?<!ssh)://\S*@")
_URL_PATH_PATTERN = re.compile(r"""(://[^/?#\s]*)[/?#][^\s"']+""")
_URL_PARTS_PATTERN = re.compile(
    r"[^:/]*://((?P<user>[^:]*)(:(?P<password>.*))?@)?(?P<host>[^:/?#]*)[^/?#]*"
    r"(?P<path>[^?#]*)(\?(?P<query>[^#]*))?"
)


def is_secret_key(key: str) -> bool:
    """Return whether a dotted key is at or below one of `SECRET_KEYS`, or names a credential."""
    is_listed = any(f"{key}.".startswith(f"{secret}.") for secret in SECRET_KEYS)
    return is_listed or _is_credential_key(key)


def _is_credential_key(key: str, is_text: bool = True) -> bool:
    if key.startswith("data.dataset.csv.") or ":" in key.rpartition(".")[2]:
        return False  # the name of a column or of a function
    return bool(
        _CREDENTIAL_KEY_PATTERN.fullmatch(key) or (is_text and _CREDENTIAL_WORD_PATTERN.search(key))
    )


def hide_url_passwords(text: str) -> str:
    """Return a text without the user and the password of the URLs in it.

    >>> hide_url_passwords("proxy: http://ana:p@ss@proxy:3128")
    'proxy: http://***@proxy:3128'
    """
    return _URL_USER_PATTERN.sub(f"://{HIDDEN}@", text)


def hide_url_details(text: str) -> str:
    """Return a text whose URLs keep only scheme, host and port; for input of unknown meaning.

    >>> hide_url_details("notfy=https://example.org/hook?token=7")
    'notfy=https://example.org/***'
    """
    return _URL_PATH_PATTERN.sub(rf"\1/{HIDDEN}", hide_url_passwords(text))


def hide_value_secrets(key: str, value: Any, *, for_model: bool = False) -> Any:
    """Return a copy of a topology key's value with its secrets masked; "" is the whole topology.

    A model must go on working, so with `for_model` the @ of a version in a URL's path stays.

    >>> hide_value_secrets("metrics", {"mlflow": "http://tracker", "otlp": None})
    {'mlflow': '***', 'otlp': None}
    >>> hide_value_secrets("model", {"url": "db://ana:p/w@db/x?token=7", "dsn": "db=x password=7"})
    {'url': 'db://***@db/x?token=***', 'dsn': 'db=x password=***'}
    >>> hide_value_secrets("model", {"dbPassword": "x", "api_keys": {"a": "x"}, "secrets": 3})
    {'dbPassword': '***', 'api_keys': {'a': '***'}, 'secrets': 3}
    >>> options = {"db_password": 7, "pad_token": "_", "from": "hf://lab/net@v2"}
    >>> hide_value_secrets("model", options, for_model=True)
    {'db_password': '***', 'pad_token': '_', 'from': 'hf://lab/net@v2'}
    """
    if isinstance(value, dict):
        prefix = f"{key}." if key else ""
        is_whole = _is_credential_key(key)  # such as passwords by site
        return {
            name: hide_value_secrets(
                key if is_whole else f"{prefix}{name}", inner, for_model=for_model
            )
            for name, inner in value.items()
        }
    if isinstance(value, list):
        return [hide_value_secrets(key, inner, for_model=for_model) for inner in value]
    if not isinstance(value, str):
        return HIDDEN if type(value) is int and _is_credential_key(key, is_text=False) else value
    if is_secret_key(key):
        return HIDDEN
    if key == "proxy":  # its scheme may be missing, and its password may have spaces
        return re.sub(r"^(\w+://)?.*@", rf"\1{HIDDEN}@", value, flags=re.DOTALL)
    text = _LOGIN_PATTERN.sub(HIDDEN, value if for_model else hide_url_passwords(value))
    return _PARAMETER_PATTERN.sub(rf"\1{HIDDEN}", text)


def hide_option_secrets(option: str) -> str:
    """Return the `KEY=VALUE` text of `--set` without secrets.

    >>> hide_option_secrets("notify=mail ana"), hide_option_secrets("seed=2")
    ('notify=***', 'seed=2')
    >>> hide_option_secrets("model={nets:build: {width: 4, password: 'a}b'}}")
    'model={nets:build: {width: 4, password: ***'
    """
    key, equals, value = option.partition("=")
    names_below = [
        secret.removeprefix(f"{key}.") for secret in SECRET_KEYS if secret.startswith(f"{key}.")
    ]
    if any(name in value for name in names_below):  # a whole section, as YAML
        return f"{key}={HIDDEN}"
    path = key
    for match in _INLINE_KEY_PATTERN.finditer(value) if "{" in value else ():
        path += f".{match[1]}"
        if _is_credential_key(path):  # the YAML may be faulty, so the secret's end is unknown
            value = value[: match.end()] + HIDDEN
            break
    return hide_url_details(key + equals + hide_value_secrets(key, value) if equals else option)


def hide_address(text: str, address: str) -> str:
    """Return a library's message without a secret address, and without any part of the address.

    >>> hide_address("host='db.example' has no /t0ken/api", "https://db.example/t0ken")
    "host='***' has no /***/api"
    """
    parts = {address}
    if match := _URL_PARTS_PATTERN.match(address):
        parts |= {part.strip("/") for part in match.groupdict().values() if part}
    parts |= {*map(unquote, parts)}
    for part in sorted(filter(None, parts), key=len, reverse=True):
        text = re.sub(rf"(?<!\w){re.escape(part)}(?!\w)", HIDDEN, text)
    return hide_url_passwords(text)
