"""Installs what is missing: programs from Debian, jars from Maven, and the release build."""

import fcntl
import os
import shutil
import subprocess
import sys
from pathlib import Path

from scripts.shared.processes import Failure

ROOT = Path(__file__).resolve().parents[3]


def call(*command: str | Path) -> None:
    """The standard output is kept for the table."""
    if code := subprocess.run(command, cwd=ROOT, stdout=sys.stderr, check=False).returncode:
        raise Failure(f"{' '.join(map(str, command))} has ended with {code}")


def program(name: str, package: str) -> str:
    if not shutil.which(name):
        call(ROOT / "scripts/debian-packages", package)
    if path := shutil.which(name):
        return path
    raise Failure(f"{name} is not in the PATH, although the package {package} is installed")


def nats_server() -> None:
    call(ROOT / "scripts/nats-server")


def release(name: str) -> str:
    call("cargo", "build", "--quiet", "--release", "--locked", "--bin", name)
    return str(ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "release" / name)


def project_with(artifacts: list[str]) -> str:
    form = "<dependency><groupId>{}</groupId><artifactId>{}</artifactId><version>{}</version></dependency>"
    dependencies = "".join(form.format(*artifact.split(":")) for artifact in artifacts)
    name = "<groupId>field</groupId><artifactId>field</artifactId><version>1</version>"
    return f"<project><modelVersion>4.0.0</modelVersion>{name}<dependencies>{dependencies}</dependencies></project>"


def java(name: str, artifacts: list[str]) -> list[str]:
    """The start of a command. The class path has these artifacts and the working directory."""
    runtime = program("java", "default-jre-headless")
    folder = Path(os.environ["TRUNKLINE_TOOLS"]).resolve() / f"field-{name}"
    folder.mkdir(exist_ok=True)
    stamp, wanted = folder / "installed", " ".join(artifacts)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not stamp.is_file() or stamp.read_text() != wanted:
            print(f"Installing from Maven: {artifacts[0]}", file=sys.stderr)
            stamp.unlink(missing_ok=True)
            shutil.rmtree(folder / "jars", ignore_errors=True)
            (folder / "pom.xml").write_text(project_with(artifacts))
            maven = [program("mvn", "maven"), "--batch-mode", "--quiet", "--file", str(folder / "pom.xml")]
            call(*maven, "dependency:copy-dependencies", "-DincludeScope=runtime", "-DoutputDirectory=jars")
            stamp.write_text(wanted)
    # A killed JVM would leave its counters in /tmp. The tools' figures must have no local format.
    return [runtime, "-XX:-UsePerfData", "-Duser.language=en", "-Duser.country=US", "-cp", f"{folder}/jars/*:."]


def java_tool(name: str, artifacts: list[str]) -> list[str]:
    """With the collector that leaves the most processor time to the broker."""
    return [*java(name, artifacts), "-XX:+UseParallelGC", "-Xms512m", "-Xmx1g"]
