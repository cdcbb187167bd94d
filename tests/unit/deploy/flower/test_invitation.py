"""Who a SuperNode is, and what the app answers where it cannot be one."""

from __future__ import annotations

import sys
from importlib import import_module
from pathlib import Path

import pytest
from flwr.app import Context, Message, RecordDict

from hierfl.config import load_config
from hierfl.deploy.flower import app
from hierfl.deploy.flower.invitation import FlowerNode, JoinInvitation
from hierfl.errors import ConfigError, PayloadError, PeerRefused
from hierfl.link.base_grid import DEFAULT_RUN_ID
from hierfl.link.flower_compat import ensure_task_identity
from hierfl.link.versions import PROTOCOL_VERSION

INVITATION = JoinInvitation("east", "127.0.0.1:1", "token", 5.0, registered="pi-7")
ensure_task_identity(DEFAULT_RUN_ID)


def context(**node_config: str | int) -> Context:
    return Context(1, 42, dict(node_config), RecordDict(), {})


def test_an_invitation_survives_a_message_round_trip() -> None:
    assert JoinInvitation.from_message(INVITATION.to_message(42), context()) == INVITATION
    with pytest.raises(PayloadError, match="not an invitation"):
        JoinInvitation.from_message(Message(RecordDict(), 42, "query.join"), context())


def test_a_node_refuses_the_invitation_of_another_version() -> None:
    message = INVITATION.to_message(42)
    records = message.content.config_records
    records["invitation"]["unknown"] = True
    records["version"].update(protocol=PROTOCOL_VERSION + 1, release="9.0")
    with pytest.raises(PeerRefused, match=r"upgrade hierfl on the machine of pi-1 to 9\.0"):
        JoinInvitation.from_message(message, context(name="pi-1"))
    del message.content["version"]
    with pytest.raises(PeerRefused, match="upgrade hierfl on the machine of east to"):
        JoinInvitation.from_message(message, context())


def test_the_node_config_names_a_node_before_the_registry_does() -> None:
    assert FlowerNode.from_context(context(name="east-0"), "pi-7").name == "east-0"
    assert FlowerNode.from_context(context(), "pi-7").name == "pi-7"


def test_the_error_for_an_unnamed_node_says_how_to_name_it() -> None:
    with pytest.raises(ConfigError, match="the SuperNode 42 has no name") as caught:
        FlowerNode.from_context(context(), "")
    assert "--node-config" in str(caught.value.hint)


def test_a_node_keeps_its_own_certificates_and_data_folder(tmp_path: Path) -> None:
    node = FlowerNode.from_context(
        context(name="east-0", certs=str(tmp_path), **{"data-root": "/data"}), ""
    )
    config = node.localize_config(load_config(None, ["data.root=/elsewhere"]).to_yaml())
    assert config.security.certs == tmp_path and config.data.root == Path("/data")
    plain = FlowerNode.from_context(context(name="east-0"), "").localize_config(
        load_config(None).to_yaml()
    )
    assert plain.security.certs is None and plain.data.root is None
    told = FlowerNode.from_context(context(name="east-0"), "")
    config = told.localize_config(load_config(None, ["data.root=/d/{name}"]).to_yaml())
    assert config.data_root("east-0") == Path("/d/east-0")


def reply_to(context: Context, invitation: JoinInvitation = INVITATION) -> str:
    message = invitation.to_message(42)
    message.metadata.__dict__["_message_id"] = "1"
    reply = app.handle_join_query(message, context)
    assert reply.has_error()
    return str(reply.error.reason)


def test_a_nameless_node_is_one_line_at_its_parent() -> None:
    nameless = JoinInvitation(**{**vars(INVITATION), "registered": ""})
    assert reply_to(context(), nameless) == "name: the SuperNode 42 has no name"


def test_a_missing_package_is_one_line_at_the_parent(monkeypatch: pytest.MonkeyPatch) -> None:
    def missing(node: FlowerNode, invitation: JoinInvitation) -> None:
        raise ModuleNotFoundError("No module named 'torch'")

    monkeypatch.setattr("hierfl.deploy.flower.device.run_device_client_app", missing)
    assert reply_to(context()) == "a package is missing on this node: No module named 'torch'"


def test_another_flower_on_a_node_is_one_line_at_the_parent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name in [*sys.modules]:
        if (
            name.startswith(("hierfl.deploy.flower.", "hierfl.link"))
            and sys.modules[name] is not app
        ):
            package, _, last = name.rpartition(".")
            module = sys.modules[name]
            if package in ("hierfl", "hierfl.deploy.flower"):  # an import replaces this, too
                monkeypatch.setattr(sys.modules[package], last, module)
            monkeypatch.delitem(sys.modules, name)
    monkeypatch.setattr("flwr.__version__", "1.99.0")
    monkeypatch.delattr("flwr.supercore.exit.add_exit_handler")

    def use_missing_name(node: FlowerNode, invitation: JoinInvitation) -> None:
        sys.modules["hierfl.link.flower_compat"].register_engine_exit_handler(print)

    device = import_module("hierfl.deploy.flower.device")  # anew, without that name
    monkeypatch.setattr(device, "run_device_client_app", use_missing_name)
    said = reply_to(context())
    assert said.startswith("Flower 1.99.0 is installed, which lacks what hierfl needs: ")
    assert "add_exit_handler" in said


@pytest.mark.medium
def test_an_edge_whose_superlink_has_no_connection_says_so(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("FLWR_HOME", str(tmp_path))
    said = reply_to(context(name="east", superlink="nowhere"))
    assert "edge east could not start a run at its SuperLink" in said and "nowhere" in said


@pytest.mark.parametrize("value", ["two", 0, True, -1])
def test_a_wrong_number_in_a_node_config_is_named(value: str | int) -> None:
    node = FlowerNode.from_context(context(name="east", devices=value), "")
    with pytest.raises(ConfigError, match=r"east has devices=.* where a number from 1 on"):
        node.get_config_number("devices")
    assert node.get_config_number("reserve") == 0
