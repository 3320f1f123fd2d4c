"""``python -m oncekeeper`` is the command ``oncekeeper``, for machines where that command is not on the PATH."""

from oncekeeper.cli import main

if __name__ == "__main__":
    main()
