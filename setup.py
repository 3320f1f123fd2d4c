"""The two steps of a build that pyproject.toml cannot describe."""

import shutil
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py

# pip leaves the links of the package as text files when it unpacks a zip archive of the repository, and so does git
# on Windows. Without the links, most of the package would be missing.
for folder in ("chaos", "cli", "console", "dedup", "node", "raft", "worker"):
    link = Path(__file__).absolute().with_name("oncekeeper") / folder
    if link.is_file():
        link.unlink()
        try:
            link.symlink_to(Path("..", folder), target_is_directory=True)
        except OSError:  # on Windows, most users may not make links
            shutil.copytree(link.parent.with_name(folder), link)

FORMER_MODULES = {
    "chaos.testing": "oncekeeper.chaos.testing",
    "chaos.checkers": "oncekeeper.chaos.invariants.check",
    "chaos.lines": "oncekeeper.chaos.recording.file",
    "node.cli": "oncekeeper.cli",
    "node.__main__": "oncekeeper.node.__main__",  # a supervisor of that release starts nodes by this name
}
"""The modules that release 107214b7 had outside of the package, and where they are now."""

FORWARDER = """\
import sys
import warnings

warnings.warn("{old} is now {new}", DeprecationWarning, stacklevel=2)

from {new} import *

if __name__ == "__main__":
    sys.exit(main())
"""

MOVED_MODULES = {
    "oncekeeper.api": "oncekeeper.connection.api_client",
    "oncekeeper.includes": "oncekeeper.declarations.includes",
    "oncekeeper.node.workers.python.main": "oncekeeper.worker.main",
    "oncekeeper.node.workers.python.trial": "oncekeeper.node.code.trial",
    "oncekeeper.node.workers.reaper": "oncekeeper.worker.reaper",
    "oncekeeper.times": "oncekeeper.message.times",
}
"""What running programs of earlier builds import late, or name when they start a process, and where that is now."""


class BuildWithFormerModules(build_py):
    """Adds modules that forward the former names.

    Those of FORMER_MODULES are in a folder that a .pth file puts at the end of the import path, and without
    ``__init__.py``. So a module or a folder `chaos` or `node` of the user, or of another package, always comes
    first.
    """

    def run(self) -> None:
        # pip builds in the checkout, and setuptools only adds to the folder of the last build. After `git pull`,
        # it would install modules that the new release has no more.
        built = Path(self.build_lib, "oncekeeper")
        if built.exists() and not built.samefile(Path(__file__).with_name("oncekeeper")):
            shutil.rmtree(built)
        super().run()
        for old, new in FORMER_MODULES.items():
            file = Path(self.build_lib, "oncekeeper", "former", *old.split(".")).with_suffix(".py")
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(FORWARDER.format(old=old, new=new))
        for old, new in MOVED_MODULES.items():
            file = Path(self.build_lib, *old.split(".")).with_suffix(".py")
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(f"# Moved.\nfrom {new} import *\n")  # node/cluster/build.py knows this comment
        Path(self.build_lib, "oncekeeper-former.pth").write_text("oncekeeper/former\n")


setup(cmdclass={"build_py": BuildWithFormerModules})
