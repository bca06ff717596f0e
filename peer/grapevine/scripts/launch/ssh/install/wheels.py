"""Packs an installed package as a wheel again. This needs no build tools, no git and no index, here or on the hosts."""

import io
import json
import re
import sys
import sysconfig
from collections.abc import Iterator
from importlib.metadata import Distribution
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final
from zipfile import ZIP_DEFLATED, ZipFile, ZipInfo

from grapevine.options.request import MAX_MEGABYTES
from grapevine.scripts.launch.ssh.folder import package_files
from grapevine.scripts.launch.ssh.install.pip_runs import name_of
from grapevine.scripts.launch.ssh.messages import ROOT

GRAPEVINE: Final = "grapevine-train"
PURE: Final = "py3-none-any"


def origin(package: Distribution) -> dict[str, Any]:
    """Return the record of a package's source (PEP 610). It is empty for a package from an index, or from conda."""
    if (package.read_text("INSTALLER") or "").strip() == "conda":  # its record names a folder of the build host
        return {}
    home = Path(str(package.locate_file(""))).absolute()
    if package.read_text("SOURCES.txt") and not home.name.endswith(("-packages", ".egg")):  # setup.py develop
        return {"url": (home.parent if home.name == "src" else home).as_uri(), "dir_info": {"editable": True}}
    return dict(json.loads(package.read_text("direct_url.json") or "{}"))


def is_compiled(package: Distribution) -> bool:
    return "-none-any" not in (package.read_text("WHEEL") or PURE)


def pack(package: Distribution) -> tuple[str, bytes]:
    """Return the file name and the content of a wheel. The same files give the same bytes. Raise OSError or ValueError."""
    stem = f"{name_of(package.name).replace('-', '_')}-{package.version}"
    files, path_file = dict[str, Path](), ""
    if not origin(package).get("dir_info", {}).get("editable"):
        files.update(_recorded(package, stem))
    elif name_of(package.name) == GRAPEVINE:
        files, _ = _sources(package, "")
    else:  # the engines treat code in site-packages as a library, but this is the user's own
        files, copied = _sources(package, f"{stem}.data/data/sources/{stem}/")
        in_copy = f"[os.environ[{ROOT!r}] + each for each in {copied!a}] if {ROOT!r} in os.environ else []"
        # Python adds the plain paths of such a file before it runs its code, but the copy must come first.
        path_file = f"import os, sys; sys.path += {in_copy}; sys.path.append(f'{{sys.prefix}}/sources/{stem}')\n"
    if sum(path.stat().st_size for path in files.values()) > MAX_MEGABYTES * 1e6:
        raise ValueError(f"it is not from a package index, and is larger than {MAX_MEGABYTES} MB")
    tag = PURE
    if any(name.endswith(".so") for name in files):
        python = f"cp3{sys.version_info.minor}"
        tag = f"{python}-{python}{sys.abiflags}-{re.sub('[-.]', '_', sysconfig.get_platform())}"
    texts = {
        "METADATA": package.read_text("METADATA") or package.read_text("PKG-INFO") or "",
        "WHEEL": f"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: {tag}\n",
        "entry_points.txt": package.read_text("entry_points.txt") or "",
        "RECORD": "".join(f'"{name}",,\n' for name in sorted(files)),
    }
    with ZipFile(packed := io.BytesIO(), "w") as wheel:
        for name, path in sorted(files.items()):
            entry, data = ZipInfo(name), path.read_bytes()
            entry.external_attr = path.stat().st_mode << 16
            if name.startswith(f"{stem}.data/scripts/"):  # pip puts the host's Python there
                data = re.sub(rb"\A#!.*python.*", b"#!python", data)
            wheel.writestr(entry, data, ZIP_DEFLATED, 1)
        if path_file:
            wheel.writestr(ZipInfo(f"editable-{stem}.pth"), path_file)
        for name, text in texts.items():
            wheel.writestr(ZipInfo(f"{stem}.dist-info/{name}"), text)
    return f"{stem}-{tag}.whl", packed.getvalue()


def _recorded(package: Distribution, stem: str) -> Iterator[tuple[str, Path]]:
    """Yield the files of an ordinary installation, with their names in the wheel."""
    if not package.files:
        raise ValueError("its installation has no list of files")
    for file in package.files:
        path = Path(file.locate())
        if "__pycache__" in file.parts or file.parts[0].endswith(".dist-info") or not path.is_file():
            continue
        if file.parts[0] != "..":
            yield str(file), path
        elif file.parent.name == "bin" and file.name not in package.entry_points.names:
            yield f"{stem}.data/scripts/{file.name}", path


def _sources(package: Distribution, prefix: str) -> tuple[dict[str, Path], list[str]]:
    """Collect the sources of an editable installation.

    Returns:
        Its files by their names in the wheel, and the `sys.path` folders that the host's copy of the working folder fully contains. Scripts
        import from those, so that paths relative to `__file__` work.
    """
    files, is_copied = dict[str, Path](), dict[Path, bool]()
    for name, top in _top_modules(package):
        found = package_files(top)
        files |= {f"{prefix}{name / path.relative_to(top)}": path for path in found}
        is_whole = top.name == name and top.parent.is_relative_to(Path.cwd()) and not any(found.values())
        is_copied[top.parent] = is_whole and is_copied.get(top.parent, True)
    return files, [str(folder) for folder in is_copied if is_copied[folder]]


def _top_modules(package: Distribution) -> list[tuple[str, Path]]:
    """Return the modules and packages that an editable installation makes importable, with their file names for an import."""
    tops: list[tuple[str, Path]] = []
    for file in package.files or ():
        for line in file.read_text().splitlines() if file.suffix == ".pth" else ():
            if line.startswith("/") and (folder := Path(line)).is_dir():
                # In the root of a project, other folders have data and results. Elsewhere they are namespace packages.
                is_root = any((folder / name).exists() for name in ("pyproject.toml", "setup.py"))
                patterns = ("*.py", "*/__init__.py") if is_root else ("*.py", "*.so", "*/**/*.py")
                found = {path.relative_to(folder).parts[0] for each in patterns for path in folder.glob(each)}
                tops += [(name, folder / name) for name in found]
    # Some build tools install an import hook instead of a path.
    for name in (package.read_text("top_level.txt") or name_of(package.name).replace("-", "_")).split():
        if name.isidentifier() and (spec := find_spec(name)):
            if spec.submodule_search_locations is not None:
                tops += [(name, Path(each)) for each in spec.submodule_search_locations]
            elif spec.origin:
                tops.append((Path(spec.origin).name, Path(spec.origin)))
    if not tops:
        raise ValueError("it is editable, and its modules were not found")
    return sorted({*tops})
