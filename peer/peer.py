"""A former name of the package `grapevine`."""

if __name__ == "__main__":
    from grapevine.__main__ import main

    main()
else:
    from grapevine.system.former_names import keep

    keep(__name__)
