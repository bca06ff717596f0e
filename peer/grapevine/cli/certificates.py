"""`grapevine certificates`: issue and revoke the certificates of sites."""

from pathlib import Path
from typing import Annotated

import typer

from grapevine.cli.options import Commands
from grapevine.security.authority_folder import SECRET_FILE, AuthorityFolder
from grapevine.system.exit_codes import ConfigError
from grapevine.system.limits import MAX_PEERS

app = typer.Typer(help="Issue a certificate for each site, or revoke one.", cls=Commands, no_args_is_help=True)

Folder = Annotated[Path, typer.Argument(metavar="FOLDER", help="Folder of the certificate authority")]


@app.command()
def issue(
    folder: Folder,
    sites: Annotated[
        list[str],
        typer.Argument(metavar="PEER...", help="Peer id of each site, from 0; write 2,3 for a site with two processes"),
    ],
) -> None:
    """Write a folder for --certificates for each site. The first call creates the certificate authority."""
    peers = [[_peer_id(word) for word in site.split(",")] for site in sites]
    try:
        written = AuthorityFolder.open_or_create(folder).issue(peers)
    except OSError as error:
        raise ConfigError(f"can't use {error.filename or folder}: {error.strerror}") from None
    typer.echo(f"wrote {', '.join(map(str, written))}")
    typer.echo(f"give each site only its own folder, for --certificates; keep {folder / SECRET_FILE} private")


@app.command()
def revoke(folder: Folder, peer: Annotated[str, typer.Argument(metavar="PEER", help="Peer id of the site")]) -> None:
    """Revoke the certificate of one site. The other sites keep their certificates."""
    try:
        authority = AuthorityFolder(folder)
        authority.revoke(_peer_id(peer))
    except OSError as error:
        raise ConfigError(f"can't use {error.filename or folder}: {error.strerror}") from None
    typer.echo(f"revoked the certificate of peer {peer}")
    typer.echo(f"copy {authority.crl_path} into the --certificates folder of every other site; they need no restart")


def _peer_id(word: str) -> int:
    if not word.isdecimal() or int(word) >= MAX_PEERS:
        raise ConfigError(f"{word!r} is not a peer id; use a number from 0 to {MAX_PEERS - 1}")
    return int(word)
