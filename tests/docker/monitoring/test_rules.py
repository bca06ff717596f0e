"""Tests the configuration and the rules of Prometheus in docker/prometheus, and the settings of Grafana that must match them."""

import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
from ruamel.yaml import YAML

from docker.join import TOKEN_FILE
from tests.docker.monitoring.prometheus import SHIPPED, SPEEDUP, speed_up
from tests.docker.monitoring.test_dashboards import rules

ROOT = Path(__file__).parents[3]
PROVISIONING = ROOT / "docker" / "grafana" / "provisioning"
CONFIGS = ("prometheus.yml", "prometheus-static.yml")
UNIT_TESTS = Path(__file__).with_name("rules.test.yml")
GUIDE = (ROOT / "docs" / "reference" / "alerts.md").read_text()

needs_promtool = pytest.mark.skipif(
    shutil.which("promtool") is None, reason="`promtool` is not installed; the Debian package prometheus has it"
)


def load_yaml(path: Path) -> Any:
    return YAML(typ="safe").load(path.read_text())


def promtool(*words: str) -> str:
    """Run promtool, the command of Prometheus that checks configurations and rules. Return its output. Fail the test if promtool finds an
    error."""
    done = subprocess.run(["promtool", *words], capture_output=True, text=True, timeout=150, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@needs_promtool
@pytest.mark.parametrize("name", CONFIGS)
def test_the_configuration_is_valid(tmp_path: Path, name: str) -> None:
    shutil.copytree(SHIPPED, tmp_path, dirs_exist_ok=True)
    config, token = tmp_path / name, tmp_path / "token"
    token.touch()
    config.write_text(config.read_text().replace("/token/read", str(token)))
    output = promtool("check", "config", "--lint-fatal", "--lint=all", str(config))
    assert f"{len(list((SHIPPED / 'rules').glob('*.yml')))} rule files found" in output


@needs_promtool
@pytest.mark.slow
def test_the_unit_tests_of_the_rules_pass() -> None:
    promtool("test", "rules", str(UNIT_TESTS))


def test_every_rule_has_a_unit_test() -> None:
    tested = UNIT_TESTS.read_text()
    for rule in rules():
        assert f"alertname: {rule['alert']}\n" in tested if "alert" in rule else rule["record"] in tested, rule


@pytest.mark.parametrize("rule", [rule for rule in rules() if "alert" in rule], ids=lambda rule: str(rule["alert"]))
def test_every_alert_is_documented(rule: dict[str, Any]) -> None:
    """Each alert has a link (`runbook`) to its section in the documentation. This section must exist, and begin with the severity of the
    alert."""
    annotations = rule["annotations"]
    assert set(annotations) == {"summary", "description", "runbook"}
    assert "{{ $labels.run }}" in annotations["summary"]
    assert annotations["runbook"] == f"docs/reference/alerts.md#{rule['alert'].lower()}"
    assert f"\n## {rule['alert']}\n\n**{rule['labels']['severity'].capitalize()}.** " in GUIDE


def test_the_two_configurations_differ_only_in_how_they_find_peers() -> None:
    dns, static = (load_yaml(SHIPPED / name) for name in CONFIGS)
    (by_name,), (by_address,) = dns.pop("scrape_configs"), static.pop("scrape_configs")
    assert dns == static
    assert by_name.pop("dns_sd_configs")[0]["port"] == int(
        by_address.pop("static_configs")[0]["targets"][0].split(":")[1]
    )
    assert by_name.pop("authorization") == {"credentials_file": str(TOKEN_FILE)}, (
        "the peers in docker compose need the read token"
    )
    assert by_address.pop("authorization") == {"credentials": "READ_TOKEN"}
    assert by_name == by_address == {"job_name": "grapevine"}


def test_grafana_uses_the_scrape_interval_of_prometheus() -> None:
    (source,) = load_yaml(PROVISIONING / "datasources" / "prometheus.yml")["datasources"]
    assert source["type"] == "prometheus"
    assert source["jsonData"]["timeInterval"] == load_yaml(SHIPPED / "prometheus.yml")["global"]["scrape_interval"]
    (provider,) = load_yaml(PROVISIONING / "dashboards" / "grapevine.yml")["providers"]
    assert provider["options"]["path"] == "/etc/grafana/provisioning/dashboards"


def test_speed_up_changes_only_durations() -> None:
    assert SPEEDUP == 12
    assert (
        speed_up("rate(x_total[1m]) > 2 * y:rate1m offset 5m") == "rate(x_total[5000ms]) > 2 * y:rate1m offset 25000ms"
    )
    assert (
        speed_up("scrape_interval: 5s\nfor: 30s # h:9100, 0.5") == "scrape_interval: 416ms\nfor: 2500ms # h:9100, 0.5"
    )
