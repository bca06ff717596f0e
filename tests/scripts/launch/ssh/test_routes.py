"""Tests the choice of addresses from the results of the probes."""

from grapevine.scripts.launch.ssh.messages import Ready
from grapevine.scripts.launch.ssh.network.routes import Endpoint, Joining, Routes


def routes_of(tunnels: str, **callers: str) -> Routes:
    return Routes(
        {name: Endpoint(f"{name}:1", f"{name}:1") for name in callers},
        {name: {name, *each} for name, each in callers.items()},
        dict.fromkeys(tunnels, "tunnel:1"),
    )


def test_an_address_counts_only_for_the_host_that_answers_there() -> None:
    routes = Routes()
    answers = {name: {"private:1": f"{name} private:1", "public:1": "b private:1"} for name in "abc"}
    for name in "abc":
        routes.add_probes(name, Ready("", True, True, 0, ["private:1"], "", token=name), answers)
    assert routes.callers == {"a": {"a"}, "b": {*"abc"}, "c": {"c"}}
    assert routes.endpoints["b"] == Endpoint("public:1", "private:1")


def test_the_launcher_is_the_hub_only_if_it_connects_more_hosts() -> None:
    assert routes_of("abc", a="", b="ac", c="").choose_hub() == ("b", {*"abc"})
    assert routes_of("abc", a="b", b="a", c="").choose_hub() == (None, {*"abc"})
    assert routes_of("bc", a="", b="", c="").choose_hub() == (None, {*"bc"})


def test_a_restarted_hub_uses_its_tunnel_or_waits_for_the_others() -> None:
    assert routes_of("ab", a="b", b="").joining("a", ["b"], ["a", "b"], "a") == Joining(["tunnel:1"])
    assert routes_of("a", a="b", b="").joining("a", ["b"], ["a", "b"], "a") == Joining(["a:1", "tunnel:1"], ["b:1"])
