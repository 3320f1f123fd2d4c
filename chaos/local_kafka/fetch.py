"""Finds Kafka's jars: those that the environment names, or those in the cache. If there are none, Maven downloads
them into the cache.

This module imports only the standard library, and nothing of this project, because ``tools/get-kafka`` runs this
file before the virtual environment exists. We need only Kafka's jars, because a broker is a Java program.

The jars are first downloaded into a directory beside the cache, which is renamed when it is complete. So an
interrupted download never looks like a complete one. If two downloads run at the same time, the later one is
deleted.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

VERSION = "4.4.0"
OLDEST = "3.9.1"  # the oldest Kafka that Oncekeeper supports; tests run on it, too
SCALA = "2.13"
SLF4J_VERSION = "1.7.36"  # must be the version of Kafka's slf4j-api; a newer one does not fit
PLUGIN = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies"
VERSION_MIN = (4, 0)  # the first version in which the group protocol of KIP-848 is on by default
JAVA_MIN = 17
VARIABLES = ("ONCEKEEPER_KAFKA", "KAFKA_HOME")
FETCH_S_MAX = 900
# A broker does not start without these jars. We check for them because a Maven registry may be incomplete.
NEEDED = (
    f"kafka_{SCALA}-{{version}}.jar",
    "kafka-server-{version}.jar",
    "kafka-tools-api-{version}.jar",
    f"slf4j-simple-{SLF4J_VERSION}.jar",
)
POM = f"""<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>oncekeeper</groupId>
  <artifactId>kafka-jars</artifactId>
  <version>1</version>
  <packaging>pom</packaging>
  <dependencies>
    <dependency>
      <groupId>org.apache.kafka</groupId><artifactId>kafka_{SCALA}</artifactId><version>{{version}}</version>
    </dependency>
    <dependency>
      <groupId>org.slf4j</groupId><artifactId>slf4j-simple</artifactId><version>{SLF4J_VERSION}</version>
    </dependency>
  </dependencies>
</project>
"""


class NoKafka(Exception):
    """There are no jars, or no Java or Maven. The message says what to do."""


def cache_path(version: str = VERSION) -> Path:
    base = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    return Path(base) / "oncekeeper" / f"kafka-{version}"


def get_jars(say: Callable[[str], None], version: str = "") -> Path:
    """Returns the directory with the jars, and downloads them if there are none. Calls ``say`` before steps that
    take long. With ``version``, returns exactly that version, and ignores the environment variables. Raises
    NoKafka."""
    if not version:
        return find_jars() or _fetch(say, VERSION)
    if not re.fullmatch(r"[0-9]+\.[0-9]+\.[0-9]+", version):
        raise NoKafka(f"{version!r} is no version of Kafka, such as {OLDEST}")
    cached = cache_path(version) / "lib"
    return cached if _release(cached) else _fetch(say, version)


def find_jars() -> Path | None:
    """Returns the directory that the environment names, or the cache; None if there are no jars. Raises NoKafka if
    the environment names a wrong directory."""
    for variable in VARIABLES:
        if named := os.environ.get(variable):
            return _named_jars(variable, Path(named))
    cached = cache_path() / "lib"
    return cached if _release(cached) else None


def _named_jars(variable: str, home: Path) -> Path:
    for folder in (home / "libs", home / "lib", home):
        if release := _release(folder):
            if release < VERSION_MIN:
                raise NoKafka(
                    f"{variable}={home} is Kafka {'.'.join(map(str, release))}, and this needs "
                    f"{'.'.join(map(str, VERSION_MIN))} or newer: name another one, or unset {variable} to have "
                    f"{VERSION} fetched"
                )
            return folder.absolute()
    raise NoKafka(
        f"{variable}={home} holds no Kafka: there is no kafka_{SCALA}-….jar in its libs/ or lib/. Name the "
        f"directory that Kafka was unpacked to, or unset {variable} to have {VERSION} fetched"
    )


def _release(folder: Path) -> tuple[int, ...]:
    """Returns the version of the Kafka jars in this folder; () if there are none."""
    for jar in sorted(folder.glob("kafka_2.*.jar")):
        if found := re.fullmatch(r"kafka_2\.\d+-(\d+)\.(\d+)\.\d[\w.-]*\.jar", jar.name):
            return int(found[1]), int(found[2])
    return ()


def find_java() -> str:
    """Returns the path of Java. Raises NoKafka."""
    home = os.environ.get("JAVA_HOME")
    program = shutil.which("java", path=str(Path(home) / "bin")) if home else shutil.which("java")
    if program is None:
        where = f"in JAVA_HOME={home}" if home else "on PATH"
        raise NoKafka(
            f"there is no Java {where}, and a Kafka broker is a Java program: install Java {JAVA_MIN} or newer "
            "(Debian and Ubuntu: apt-get install openjdk-17-jre-headless)"
        )
    said = subprocess.run([program, "-version"], capture_output=True, text=True, check=False)
    found = re.search(r'version "(?:1\.)?(\d+)', said.stderr + said.stdout)
    if found is None:
        raise NoKafka(f"{program} does not say which Java it is: {(said.stderr + said.stdout).strip()[:200]}")
    if int(found[1]) < JAVA_MIN:
        raise NoKafka(
            f"{program} is Java {found[1]}, and Kafka needs {JAVA_MIN} or newer; name another one in JAVA_HOME"
        )
    return program


def _fetch(say: Callable[[str], None], version: str) -> Path:
    cache = cache_path(version)
    maven = shutil.which("mvn")
    if maven is None:
        raise NoKafka(
            f"there is no Kafka in {cache}, and no Maven (mvn) on PATH to get it with: install Maven (Debian and "
            "Ubuntu: apt-get install maven), or unpack Kafka from https://kafka.apache.org/downloads and name its "
            f"directory in {VARIABLES[0]}"
        )
    find_java()  # check it first, because Maven also needs Java, and its error is less clear
    say(f"getting Kafka {version} into {cache} (once, about 50 MB) ...")
    try:
        cache.parent.mkdir(parents=True, exist_ok=True)
        beside = Path(tempfile.mkdtemp(prefix=f".{cache.name}-", dir=cache.parent))
    except OSError as error:
        raise NoKafka(
            f"{cache.parent} cannot be written: {error.strerror}; XDG_CACHE_HOME names another"
        ) from error
    try:
        _copy_dependencies(maven, beside, version)
        shutil.rmtree(beside / "maven", ignore_errors=True)
        beside.chmod(0o755)
        try:
            beside.rename(cache)
        except OSError:
            if not _release(cache / "lib"):  # otherwise another download has finished before; use that one
                raise
    except OSError as error:
        raise NoKafka(f"{cache} cannot be written: {error.strerror}") from error
    finally:
        shutil.rmtree(beside, ignore_errors=True)
    return cache / "lib"


def _copy_dependencies(maven: str, folder: Path, version: str) -> None:
    (folder / "pom.xml").write_text(POM.format(version=version), "utf-8")
    command = [maven, "-q", "-B", "-f", str(folder / "pom.xml"), PLUGIN, "-DincludeScope=runtime"]
    command.append(f"-DoutputDirectory={folder / 'lib'}")
    command.append(f"-Dmaven.repo.local={folder / 'maven'}")  # so that ~/.m2 stays as it is
    try:
        ran = subprocess.run(command, capture_output=True, text=True, check=False, timeout=FETCH_S_MAX)
    except subprocess.TimeoutExpired:
        raise NoKafka(
            f"Maven did not get Kafka {version} within {FETCH_S_MAX} s; is the network there?"
        ) from None
    if ran.returncode:
        said = (ran.stdout + ran.stderr).strip().splitlines()
        raise NoKafka("\n  ".join([f"Maven could not get Kafka {version}:", *said[:12]]))
    needed = [name.format(version=version) for name in NEEDED]
    if missing := [name for name in needed if not (folder / "lib" / name).exists()]:
        raise NoKafka(f"Maven got Kafka {version} without {', '.join(missing)}: the registry is incomplete")


def main(version: str = "") -> int:
    def say(text: str) -> None:
        print(text, file=sys.stderr, flush=True)

    try:
        find_java()
        jars = get_jars(say, OLDEST if version == "oldest" else version)
    except NoKafka as error:
        say(str(error))
        return 2
    print(jars)
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:2]))
