"""Tests how the table with the latencies of a scenario is read: as people type it, and as spreadsheets and other programs save it."""

import logging
from pathlib import Path

import numpy as np
import pytest

from grapevine.options.latency_file import read_latencies
from grapevine.options.scenario import Network, latencies
from grapevine.system.exit_codes import ConfigError

EXPECTED = [[0, 0.02, 0.035], [0.02, 0, 0.015], [0.03, 0.015, 0]]


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [
        "0,0.02,0.035\n0.02,0,0.015\n0.03,0.015,0\n",
        "# one way\n0, 2e-2, 0.035\n\n0.02, 0, 0.015\n  \n0.03, 0.015, 0",
        "0 0.02\t0.035\n0.02 0 0.015\n0.03 0.015 0\n",
        "0, 0.02, 0.035\n0.02 0 0.015\n0.03,0.015,0\n",
        "0\t\t0.02\t0.035\n0.02\t0\t0.015\n0.03\t0.015\t0\n",
        "0;0,02;0,035\r\n0,02;0;0,015\r\n0,03;0,015;0\r\n",
        '"0","0,02","0,035"\n"0,02","0","0,015"\n"0,03","0,015","0"\n',
        "0\t0,02\t0,035\n0,02\t0\t0,015\n0,03\t0,015\t0\n",
        "0 0,02 0,035\n0,02 0 0,015\n0,03 0,015 0\n",
        "sep=;\n0;0.02;0.035;\n0.02;0;0.015;\n0.03;0.015;0;\n;;;\n",
        ",0.02,0.035\n0.02,-,0.015\n0.03,0.015,NaN\n",
        ",a b,c,d\na b,0,0.02,0.035\nc,0.02,0,0.015\nd,0.03,0.015,0\n",
        "Latencies of our offices\n\n,D,C,note,A\na,0.035,0.02,x,0\nc,0.015,0,,0.02\nd,0,0.015,,0.03\n",
        "d,c,a,\n0.035,0.02,0,a\n0.015,0,0.02,c\n0,0.015,0.03,d\n",
        "0,0.02,0.035,our office\n0.02,0,0.015,home\n0.03,0.015,0,home\n",
        "a c d\n0 0.02 0.035\n0.02 0 0.015\n0.03 0.015 0\n",
        "a,c,d\na,0,0.02,0.035\nc,0.02,0,0.015\nd,0.03,0.015,0\n",
        "from,to a,to c,to d\na,0,0.02,0.035\nc,0.02,0,0.015\nd,0.03,0.015,0\n",
        "from,to d,to c,to a\na,0.035,0.02,0\nc,0.015,0,0.02\nd,0,0.015,0.03\n",
        "to_d,to_c,to_a\nfrom_a,0.035,0.02,0\nfrom_c,0.015,0,0.02\nfrom_d,0,0.015,0.03\n",
        ",0,1,2\n0,0,0.02,0.035\n1,0.02,0,0.015\n2,0.03,0.015,0\n",
        "1,2,3\n0,0.02,0.035\n0.02,0,0.015\n0.03,0.015,0\n",
        "Latency (ms)\n0,20,35\n20,0,15\n30,15,0\n",
        ",a,c,d\n,µs,µs,µs\na,0,20000,35000\nc,20000,0,15000\nd,30000,15000,0\n",
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_usual_forms_of_a_table_give_the_same_latencies(tmp_path: Path, text: str, encoding: str) -> None:
    path = tmp_path / "latency.csv"
    path.write_bytes(text.encode(encoding))
    np.testing.assert_allclose(read_latencies(path, 3), EXPECTED, atol=1e-12)


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        ("#N/A,0.02,0.035\n0.02,0,0.015\n0.03,0.015,0\n", "line 1: a latency such as 0.02 is expected, not '#N/A'"),
        ("0;1;1\n#NV;0;1\n1;1;0\n", "line 2: a latency such as 0.02 is expected, not '#NV'"),
        ("0,#DIV/0!,1\n1,0,1\n1,1,0\n", "line 1: a latency such as 0.02 is expected, not '#DIV/0!'"),
        ("0,,1\n1,0,1\n1,1,0\n", "line 1: a latency such as 0.02 is expected, not ''"),
        ("0;1,234;1\n1;0;1\n1;1;0\n", "line 1: a latency such as 0.02 is expected, not '1,234'"),
        ("0,1,1\n1,0,1\n1,-1,0\n", "line 3: the latency -1 is invalid"),
        ("0,1,1,1\n1,0,1,1\n1,1,0,1\n1,1,1,0\n", "line 1: 4 latencies for 3 peers"),
        ("0,1,2,3\n1,0,1,2\n2,1,0,1\n3,2,1,0\n", "line 4: 4 rows of latencies for 3 peers"),
        ("0,1,1\n1,0,1\n", "line 2: 2 rows of latencies for 3 peers"),
        (",a,b,c\na,0,1,1\nb,1,0,1\nd,1,1,0\n", "line 4: no column has the name of this row, 'd'"),
        (",a,b,c\na,0,1,1\nb,1,0\nc,1,1,0\n", "line 3: 3 cells for 4 columns"),
        ("PK\0\0", "not a text file; save it as plain text"),
        pytest.param(f"0,1,1\n1,0,{'x' * 200_000}\n1,1,0\n", "line 2 has a cell of more than", id="long cell"),
        pytest.param(f"0 1 1\n1 0 {'x' * 2000}\n1 1 0\n", "line 2 has a cell of more than", id="long word"),
    ],
)
def test_an_error_names_the_line_and_the_cause(tmp_path: Path, text: str, sentence: str) -> None:
    path = tmp_path / "latency.csv"
    path.write_text(text)
    with pytest.raises(ConfigError) as error:
        latencies(Network(matrix=str(path)), 3)
    assert sentence in str(error.value)


def test_latencies_in_milliseconds_need_their_unit(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path = tmp_path / "latency.csv"
    path.write_text("0,20,35\n20,0,15\n30,15,0\n")
    network = Network(matrix=str(path))
    with caplog.at_level(logging.WARNING):
        for unit in ("ms", "s"):
            latencies(network.model_copy(update={"matrix_unit": unit}), 3)
        assert not caplog.messages
        assert latencies(network, 3)[0, 1] == 20
        latencies(network, 3)
    (message,) = caplog.messages
    assert 'write matrix_unit = "ms" below [network]' in message
    np.testing.assert_allclose(latencies(network.model_copy(update={"matrix_unit": "ms"}), 3), EXPECTED)
