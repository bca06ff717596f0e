"""Finds the name that a user probably meant, for misspelt names of topologies, options and tasks.

The module is in this package because all other packages may import it.
"""

import difflib
from collections.abc import Iterable


def closest_name(name: str, valid: Iterable[str]) -> str | None:
    """Return the valid name that is most similar to a misspelt one, or None if no name is similar. Upper and lower case do not matter."""
    names = {candidate.lower(): candidate for candidate in valid}
    if (joined := name.lower().replace("-", "")) in names:  # papers write D-PSGD, which is closer to ad-psgd
        return names[joined]
    found = difflib.get_close_matches(name.lower(), names, n=1, cutoff=0.5)
    return names[found[0]] if found else None


def suggest(name: str, valid: Iterable[str]) -> str:
    """Return a hint for the error message about an unknown name: "did you mean x?", or the list of the valid names if none is similar."""
    names = list(valid)
    close = closest_name(name, names)
    return f"did you mean {close}?" if close is not None else f"valid are {', '.join(names)}"
