"""Returns the web page of a peer as one response: HTML, style and script. The page loads nothing from other addresses, so it also works
without the internet.
"""

import base64
import hashlib
import json
from dataclasses import fields
from functools import cache
from importlib import resources
from typing import NamedTuple

from grapevine.members.digest import ALONE_ROUNDS, MAX_SHARES, Digest
from grapevine.members.script_status import PROBLEMS, STATES, TIME_PARTS
from grapevine.monitoring.report.figures import CLOSE_REASONS, PeerSummary


class Page(NamedTuple):
    """The web page, its service worker, and its Content-Security-Policy.

    The policy allows only the page's own scripts and style, requests to its peer, and the liveness probe of other peers. A
    policy can't name an IPv6 host, so the script itself limits that probe to the host of the page.
    """

    html: bytes
    worker: bytes
    policy: str


@cache
def load_page() -> Page:
    folder = resources.files("grapevine.monitoring.web")
    html, style, script = (folder.joinpath(f"page.{kind}").read_text("utf-8") for kind in ("html", "css", "js"))
    script = script.replace("/*constants*/null", json.dumps(_constants()))
    policy = (
        f"default-src 'none'; style-src '{_digest(style)}'; script-src '{_digest(script)}'; img-src data:; worker-src 'self'; "
        "connect-src 'self' http://*:*/healthz https://*:*/healthz; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )
    return Page(
        html.replace("/*style*/", style).replace("/*script*/", script).encode(),
        folder.joinpath("worker.js").read_bytes(),
        policy,
    )


def _constants() -> dict[str, object]:
    """Return the constants that the page's JavaScript shares with Python.

    FURTHER lists the statistics in `/state` that have no dedicated column.
    """
    shown = (figure.metadata["state"] for figure in fields(PeerSummary))
    return {
        "REASONS": CLOSE_REASONS,
        "MAX_WAITS": MAX_SHARES,
        "ALONE_ROUNDS": ALONE_ROUNDS,
        "STATES": STATES,
        "TIME_PARTS": TIME_PARTS,
        "PROBLEMS": PROBLEMS,
        "FURTHER": [name for name in shown if name and name not in (*Digest._fields, "gain")],
    }


def _digest(source: str) -> str:
    return "sha256-" + base64.b64encode(hashlib.sha256(source.encode()).digest()).decode()
