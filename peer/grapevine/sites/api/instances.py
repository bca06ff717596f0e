"""Finds the objects of a script that it has not passed, such as its GradScaler."""

import gc


def instances_of[T](kind: type[T]) -> list[T]:
    """Return the objects of a class and of its subclasses, including garbage that is not collected yet."""
    kinds = [kind]
    for each in kinds:
        kinds += each.__subclasses__()
    return [each for each in gc.get_referrers(*kinds) if type(each) in kinds]
