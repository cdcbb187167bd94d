"""Host names that a container can look up, and networks that fit into Docker's addresses."""

import re
import socket
from ipaddress import ip_network
from itertools import combinations
from pathlib import Path

import pytest
import yaml

from hierfl.deploy.containers.compose import render_compose_file
from hierfl.deploy.containers.networks import make_host_name
from hierfl.deploy.containers.uplink import UPLINK_VARIABLE
from hierfl.deploy.doctor.network import check_host_name
from hierfl.errors import ConfigError, LinkError
from hierfl.link.bind import wait_for_address
from hierfl.link.host_names import NameNotResolved, resolve_target
from hierfl.process.compose_origin import ORIGIN_VARIABLE
from hierfl.process.container_advice import find_container_advice

DOCKER_POOLS = [ip_network("172.16.0.0/12"), ip_network("192.168.0.0/16")]
NAMES_LIKE_ADDRESSES = ["101", "0", "010", "0x10", "0X1f", "1.2", "1.2.3", "1.0x2", "10.0.0.1"]
INSECURE = {"security": {"insecure": True}}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def render(topology, **options):
    Path("tree.yaml").write_text(yaml.safe_dump(topology))
    return yaml.safe_load(render_compose_file(Path("tree.yaml"), [], **options))


def list_sites(count, first=0, devices=1):
    return [{"name": f"site-{first + number}", "devices": devices} for number in range(count)]


def find_service(services, caller, host):
    """Return the service that the engine's DNS gives a container for a host name."""
    found = set()
    for name, service in services.items():
        networks = service.get("networks", [])
        for network in {*networks} & {*services[caller]["networks"]}:
            aliases = networks[network].get("aliases", []) if isinstance(networks, dict) else []
            if host.lower() in map(str.lower, [name, *aliases]):
                found.add(name)
    (name,) = found
    return name


def list_called_hosts(service):
    hosts = re.findall(r"\.address=(\S+):\d+", " ".join(service["command"]))
    return [host for host in hosts if host != "0.0.0.0"]


@pytest.mark.parametrize("name", NAMES_LIKE_ADDRESSES)
def test_the_c_library_reads_no_host_name_as_an_address(name):
    socket.inet_aton(name)
    with pytest.raises(OSError, match="illegal IP address"):
        socket.inet_aton(make_host_name(name))


def test_other_names_that_dns_would_miss_get_distinct_host_names():
    names = ["localhost", "ip6-loopback", "East", "east.", "a..b", "a.local", "9" * 63, "9" * 62]
    hosts = {make_host_name(name) for name in names}
    assert len(hosts) == len(names)
    assert hosts.isdisjoint([*names, "east"])
    assert all(re.fullmatch("[a-z][a-z0-9-]{,62}", host) for host in hosts)


def test_each_child_finds_its_parents_by_their_host_names():
    edges = [{"name": "101", "devices": ["a"]}, {"name": "1.2", "devices": ["b"]}]
    topology = {
        "edges": [{"name": "0x10", "edges": edges}],
        "failover": {"after": 5},
        "links": {"nodes": {"101": {"up": "1mbit"}}},
    }
    services = render(topology | INSECURE)["services"]
    for child, parents in {"a": ["101", "1.2"], "101": ["0x10"], "0x10": ["cloud"]}.items():
        hosts = list_called_hosts(services[child])
        assert hosts == [*map(make_host_name, parents)]
        assert [find_service(services, child, host) for host in hosts] == parents
    assert services["101"]["environment"][UPLINK_VARIABLE] == make_host_name("0x10")


def test_a_board_finds_its_gateway_by_the_host_name():
    edge = {"name": "101", "devices": ["a", "b"], "gateway": {"devices": ["b"]}}
    data = {"dataset": {"csv": {"files": "log.csv", "target": "y"}}, "partition": {"kind": "own"}}
    services = render({"model": "linear", "data": data, "edges": [edge]})["services"]
    assert f"edges.0.gateway.address={make_host_name('101')}:9401" in services["b"]["command"]


def test_a_name_that_no_certificate_can_have_is_refused_before_the_start():
    with pytest.raises(ConfigError, match=r"the name '1\.2'"):
        render({"edges": [{"name": "1.2", "devices": ["a"]}]})


@pytest.mark.parametrize(
    "topology",
    [
        {"edges": list_sites(32)},
        {
            "edges": [*list_sites(30), *list_sites(1, first=30, devices=70)],
            "failover": {"after": 5},
        },
        {"edges": [{"name": f"r{n}", "edges": list_sites(1, first=n)} for n in range(15)]},
    ],
    ids=["edges", "failover", "regions"],
)
@pytest.mark.medium
def test_many_parents_keep_their_own_networks_outside_dockers_pools(topology):
    remarks = []
    tree = render(topology, page="127.0.0.1:8080", internet=True, report=remarks.append)
    services = tree["services"]
    subnets = []
    for name, network in tree["networks"].items():
        if name.startswith("_"):
            assert network == {}
            continue
        assert network["internal"]
        subnet = ip_network(network["ipam"]["config"][0]["subnet"])
        members = [key for key, service in services.items() if name in service.get("networks", ())]
        assert len([*subnet.hosts()]) > len(members) + 1
        assert name == "cloud" or "cloud" not in members
        subnets.append(subnet)
    assert len(subnets) > 30
    assert not any(
        first.overlaps(other) for first, other in combinations(subnets + DOCKER_POOLS, 2)
    )
    (remark,) = remarks
    assert f"{min(subnets)[0]} to {max(subnets)[-1]}" in remark


def collect_subnets(tree):
    networks = tree["networks"].values()
    return {
        ip_network(network["ipam"]["config"][0]["subnet"])
        for network in networks
        if "ipam" in network
    }


def test_the_networks_of_the_page_and_the_internet_count_too():
    topology = {"edges": list_sites(24)}
    assert not collect_subnets(render(topology))
    assert len(collect_subnets(render(topology, page="127.0.0.1:8080"))) == 25


def test_a_second_copy_gets_other_addresses():
    topology = {"edges": list_sites(25)}
    first = collect_subnets(render(topology))
    assert first
    assert first.isdisjoint(collect_subnets(render(topology, project_name="second")))


def test_the_user_can_choose_the_addresses():
    tree = render({"edges": list_sites(2)}, subnet="192.168.7.0/26")
    assert collect_subnets(tree) == {ip_network(f"192.168.7.{start}/28") for start in (0, 16, 32)}
    assert "--subnet 192.168.7.0/26" in tree["services"]["setup"]["environment"][ORIGIN_VARIABLE]


@pytest.mark.parametrize(
    ("subnet", "message"),
    [
        ("10.0.0.0/27", "need a /26"),
        ("10.0.0.1/16", "host bits"),
        ("fd00::/64", "--subnet"),
        ("", "--subnet"),
        ("127.0.0.0/16", "not a private network"),
    ],
)
def test_wrong_addresses_are_refused(subnet, message):
    with pytest.raises(ConfigError, match=message):
        render({"edges": list_sites(2)}, subnet=subnet)


def test_names_of_mdns_are_reported_only_where_the_containers_use_them():
    topology = {
        "edges": [{"name": "east", "address": "hub.local:4701", "devices": 1}],
        "notify": "curl http://me:MARK@nas.local/done",
        "metrics": {"otlp": "http://nas.local:4318", "mlflow": "runs/my.local"},
    }
    remarks = []
    render(topology, report=remarks.append)
    (remark,) = remarks
    assert remark.endswith("use an IP address in notify, metrics.otlp.")
    with pytest.raises(ConfigError, match="only at IP addresses"):
        render(topology, page="hub.local:8080")


@pytest.mark.parametrize(
    ("variables", "host", "advice"),
    [
        ({}, "hub.local", []),
        ({"HIERFL_CONTAINER": "1"}, "hub.test", []),
        ({"HIERFL_CONTAINER": "1"}, "Hub.local.", ["mDNS", "--add-host"]),
        ({"HIERFL_CONTAINER": "1", ORIGIN_VARIABLE: "{}"}, "hub.local", ["mDNS"]),
    ],
)
def test_a_container_says_why_a_name_of_mdns_does_not_resolve(monkeypatch, variables, host, advice):
    def look_up(*arguments, **options):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(NameNotResolved) as child_error:
        resolve_target(f"{host}:4700")
    with pytest.raises(LinkError) as parent_error:
        wait_for_address(f"{host}:4700", patience=-1)
    app_error = OSError(f"cannot fetch http://{host}/data")
    app_error.__cause__ = socket.gaierror()
    finding = check_host_name(host, listens=False)
    for text in (child_error.value, parent_error.value, finding, find_container_advice(app_error)):
        assert [word for word in ("mDNS", "--add-host") if word in str(text)] == advice
