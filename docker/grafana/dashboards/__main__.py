"""Writes the JSON files of the dashboards. `make dashboards` runs this module."""

from dashboards import FOLDER, rendered


def main() -> None:
    for name, text in rendered().items():
        (FOLDER / name).write_text(text)


if __name__ == "__main__":
    main()
