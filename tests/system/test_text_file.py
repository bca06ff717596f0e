"""Tests that Grapevine reads files of users alike, whatever editor or system has saved them."""

from collections.abc import Callable
from pathlib import Path

import pytest

from docker.join import secret_options
from grapevine.options.config import Config
from grapevine.options.scenario import load_scenario
from grapevine.options.sources import load
from grapevine.options.topology_file import static_graph
from grapevine.security.keyring import FILES, find_keyring
from grapevine.security.secret import VARIABLE, new_secret, read_token, split_secrets
from grapevine.system.exit_codes import ConfigError
from grapevine.training.stragglers import parse
from grapevine_topology import Topology

SECRET = new_secret()
SAVED: dict[str, Callable[[str], bytes]] = {
    "Linux": str.encode,
    "Notepad": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "old Mac": lambda text: text.replace("\n", "\r").encode(),
}


def edges_in(path: Path) -> object:
    graph = static_graph(Config.model_validate({"topology": str(path)}), None)
    assert isinstance(graph, Topology)
    return graph.edges


#: For each kind of file: its text, and a function that reads it.
KINDS: dict[str, tuple[str, Callable[[Path], object]]] = {
    "config": ('# Büro\npeers = 4\nrun = "Büro"\n', lambda path: load({}, {}, path).model_dump(exclude_unset=True)),
    "scenario": ('description = "Büro"\nchunk_seconds = "2ms"\n', lambda path: load_scenario(str(path), 4)),
    "edges": (
        "[[0, 1],\n [1, 2]]\n",
        lambda path: edges_in(path),
    ),
    "trace": ("# Büro\n0.25\n0.5\n", lambda path: parse([f"0=trace:{path}"], 1)[0].chunk_seconds(1, 0, 1)),
    "secret": (f"{SECRET}\n", lambda path: find_keyring(None, path, {})),
}


@pytest.mark.parametrize("kind", KINDS)
def test_the_program_that_saved_a_file_does_not_matter(tmp_path: Path, kind: str) -> None:
    text, read = KINDS[kind]
    results = []
    for number, save in enumerate(SAVED.values()):
        path = tmp_path / str(number) / "file.json"
        path.parent.mkdir()
        path.write_bytes(save(text))
        results.append(read(path))
    assert results == [results[0]] * len(SAVED)


def test_an_invisible_character_is_no_part_of_a_secret(tmp_path: Path) -> None:
    """While a cluster changes its secret, the user joins two files, and perhaps both have a byte-order mark."""
    old, new = new_secret(), new_secret()
    path = tmp_path / "cluster.secret"
    path.write_text(f"\ufeff{old}\r\n\ufeff{new}\u200b\r\n")
    for keyring in (find_keyring(None, path, {}), find_keyring(None, None, {VARIABLE: path.read_text()})):
        assert keyring is not None
        assert keyring.secrets == (old, new)
    token = tmp_path / "token"
    secret_options({"GRAPEVINE_SECRET_FILE": str(path)}, token)
    assert token.read_text() == read_token(old)


def test_quotes_are_no_part_of_a_secret() -> None:
    assert find_keyring(None, None, {VARIABLE: f'"{SECRET}" \r\n'}) == find_keyring(None, None, {VARIABLE: SECRET})
    assert split_secrets('"old"\r\n"new"') == split_secrets("'old new'") == ["old", "new"]
    assert split_secrets("ends-with'") == ["ends-with'"]


def test_paths_in_a_config_file_mean_what_they_mean_in_a_shell(tmp_path: Path) -> None:
    path = tmp_path / "cluster.toml"
    path.write_text("\n".join(['checkpoint = "~/runs"', r"save = 'D:\runs'", r'report = "D:\\runs"  # not "D:\runs"']))
    config = load({}, {}, path)
    assert (config.checkpoint, config.save, config.report) == (Path.home() / "runs", *[Path(r"D:\runs")] * 2)
    path.write_text('peers = 2\nsave = "D:\\runs"')
    with pytest.raises(ConfigError, match=r"cluster\.toml: line 2: .* write the path with /"):
        load({}, {}, path)


def test_certificates_can_have_a_byte_order_mark(tmp_path: Path) -> None:
    for name in FILES:
        (tmp_path / name).write_text(f"\ufeff-----BEGIN {name}-----\r\n")
    keyring = find_keyring(tmp_path, None, {})
    assert keyring is not None
    assert keyring.credentials().key == b"-----BEGIN tls.key-----\n"


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("encoding", "cause"),
    [
        ("cp1252", "line 2 is not valid UTF-8"),
        ("utf-16", "line 1 is not valid UTF-8"),
        ("utf-16-le", "not a text file"),
    ],
)
def test_another_encoding_is_an_error_with_the_file_and_the_remedy(
    tmp_path: Path, kind: str, encoding: str, cause: str
) -> None:
    path = tmp_path / "file.txt"
    path.write_bytes(("\n# Büro" if encoding == "cp1252" else "1\n").encode(encoding))
    with pytest.raises(ValueError, match=rf"file\.txt: {cause}; save .* with the encoding UTF-8\.?$"):
        KINDS[kind][1](path)


def test_a_file_without_text_is_an_error(tmp_path: Path) -> None:
    path = tmp_path / "cluster.toml"
    path.write_bytes(b"PK\x03\x04\x00\x00")
    with pytest.raises(ConfigError, match=r"cluster\.toml: not a text file"):
        load({}, {}, path)
