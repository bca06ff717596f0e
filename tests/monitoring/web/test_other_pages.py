"""The addresses of other peers' pages."""

import pytest

from grapevine.monitoring.web.other_pages import PageLink, page_link
from tests.monitoring.web.rig import member


@pytest.mark.parametrize(
    ("address", "page", "link"),
    [
        ("127.0.0.1:7001", "127.0.0.1:4000", PageLink("http://127.0.0.1:4000/")),
        ("alice:7001", "127.0.0.1:4000", PageLink("http://127.0.0.1:4000/")),
        ("bob:7000", "127.0.0.1:4000", PageLink("http://127.0.0.1:4000/", only_on="bob")),
        ("bob:7000", "0.0.0.0:9100", PageLink("http://bob:9100/")),
        ("[fd00::2]:7000", "[::]:9100", PageLink("http://[fd00::2]:9100/")),
        ("bob:7000", "https://proxy/bob?token=secret", PageLink("https://proxy/bob/")),
        ("bob:7000", "https://bob:secret@proxy/", PageLink("https://proxy/")),
        ("bob:7000", "javascript://proxy/%0aalert(1)", None),
        ("bob:7000", "http://[", None),
        ("bob:7000", "", None),
    ],
)
def test_the_address_of_a_page(address: str, page: str, link: PageLink | None) -> None:
    assert page_link(member(1, address=address, page=page), member(0, address="alice:7000")) == link
