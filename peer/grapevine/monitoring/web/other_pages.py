"""Finds the addresses of the other peers' web pages, to which a page leads after its own peer has died."""

from typing import NamedTuple
from urllib.parse import urlsplit

from grapevine.members.records import Member
from grapevine.security.keyring import is_local
from grapevine.system.address import host_of


class PageLink(NamedTuple):
    """The address of a peer's page. It never contains a token.

    Attributes:
        only_on: The host on which alone the address is valid, if that is not the host of the peer that shows the link. Otherwise "".
    """

    url: str
    only_on: str = ""


def plain_url(text: str) -> str:
    """Return the URL of a page without its query, user and password, which may be secret. Return "" if it is no URL of a web page."""
    try:
        url = urlsplit(text)
    except ValueError:
        return ""
    is_page = url.scheme in ("http", "https") and url.hostname
    return f"{url.scheme}://{url.netloc.rpartition('@')[2]}{url.path.removesuffix('/')}/" if is_page else ""


def page_link(member: Member, own: Member) -> PageLink | None:
    """Return the address of a member's page for the page of `own`, or None if it has published no valid one."""
    page, host = member.digest.page, host_of(member.address)
    if "://" in page:  # the option --page
        return PageLink(url) if (url := plain_url(page)) else None
    if not host_of(page) or not host:
        return None
    if host_of(page) in ("0.0.0.0", "::"):
        page = f"{member.address.rpartition(':')[0]}:{page.rpartition(':')[2]}"
    is_here = is_local(member.address) or host == host_of(own.address)
    return PageLink(f"http://{page}/", host if is_local(page) and not is_here else "")
