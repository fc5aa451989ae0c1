"""The stages of tests/run, in order, for each tier."""

from dataclasses import dataclass, field, replace


@dataclass(frozen=True)
class Stage:
    name: str
    about: str
    # Bash, run from the repository's root with tests/gate/builds.sh. Tests write their results to the file $JUNIT.
    command: str
    # The builds that it tests. They come earlier in the tier.
    needs: tuple[str, ...] = ()
    environment: dict[str, str] = field(default_factory=dict)
    # The stage runs beside those that follow it, at the lowest priority. It may get no CPU time for minutes, so it
    # must have no wall-clock timeouts.
    in_background: bool = False

    @property
    def has_tests(self) -> bool:
        return "$JUNIT" in self.command


def nextest(arguments: str = "") -> str:
    # nextest takes the path only from a file.
    return (
        """printf '[profile.default.junit]\\npath = "%s"\\n' "$JUNIT" >"$JUNIT.toml"; """
        'cargo nextest run "${workspace[@]}" --locked --tool-config-file "argosy:$JUNIT.toml" --status-level slow '
        + arguments
    )


def pytest(paths: str, marks: str, workers: int = 0, dist: str = "loadfile") -> str:
    return f'pytest --quiet --junitxml "$JUNIT" {paths} -m "{marks}" --numprocesses {workers} --dist {dist}'


# The longest files are in tests/compat. Started last, they would leave the other workers idle.
E2E = "tests/compat tests/behaviours tests/e2e tests/gate"
TEST_IMAGE = {"ARGOSY_IMAGE": "argosy:test"}
RELEASE_IMAGE = {"ARGOSY_IMAGE": "argosy:latest"}
OPTIMISED = {"ARGOSY_BIN_DIR": "$CARGO_TARGET_DIR/tested/optimised"}

BUILD = Stage("build", "the development build, and the Rust tests", "build_for_tests unoptimised --tests")
USES = Stage(
    "uses",
    "HTTP behaviours on three nodes, and the tutorials",
    pytest("tests/behaviours tests/e2e/docs/test_tutorials.py", "smoke", 4, "loadgroup"),
    ("build",),
)
DEFAULT = (BUILD, Stage("rust", "Rust tests", nextest(), ("build",)), USES)

CHECKS = (
    Stage(
        "local",
        "deploy/local/up has no library left to compile",
        # The two programs record the commit, so cargo compiles their packages again whenever Git has written its index.
        'said=$(deploy/build/unoptimised 2>&1) || { echo "$said"; exit 1; }; '
        """! grep -P 'Compiling (?!cli |node )' <<<"$said\"""",
        ("build",),
    ),
    Stage("format", "cargo fmt", "cargo fmt --all --check"),
    Stage("lint", "ruff, mypy and shellcheck", "tests/lint"),
    Stage(
        "dependencies",
        "licences, sources and duplicates of crates",
        'tools=$(deploy/build/tools cargo-deny); "$tools/cargo-deny" --locked check licenses sources bans',
    ),
)
CLIPPY = Stage(
    "clippy", "Rust lints", 'cargo clippy "${workspace[@]}" --all-targets --locked --quiet -- --deny warnings'
)


def tools(tier: str) -> Stage:
    return Stage(
        "tools", "clients and servers that this tier needs", f"source tests/gate/install.sh; install_for_{tier}"
    )


def containers(image: str, environment: dict[str, str]) -> Stage:
    """`image` is the stage that builds the image."""
    command = nextest("--run-ignored only --filterset 'package(container-tests)'")
    return Stage("containers", "a cluster of containers", command, ("build", image), environment)


SIMULATE = '"$ARGOSY_BIN_DIR/simulate"'
# One short run, since the gate's build is about five times slower than that of tests/simulate.
GATE_SEED = "1798957803000"
GATE_PLANS = (
    # The gate replays this plan because a library update can change packet sizes, and so which packets its link drops.
    "tests/simulation/mended/black-hole-stops-pushes.json tests/simulation/planted/* "
    # The plan that is left out takes as long as most of the others together, because it waits 15 minutes for repair.
    "$(find tests/simulation/mutants -type f ! -name small-blobs-skipped.json)"
)

GATE = (
    *DEFAULT,
    # This follows the default tier, so that on a new machine those tests run without these tools.
    tools("gate"),
    *CHECKS,
    CLIPPY,
    Stage(
        "simulation",
        "planted faults, mutants and a fixed seed, on virtual time",
        # The seed uses only one core, so the plans run beside it.
        f"{SIMULATE} --no-shrink --seed {GATE_SEED} & seed=$!; "
        f"{SIMULATE} --replay {GATE_PLANS} && replayed=0 || replayed=$?; "
        'wait "$seed"; exit "$replayed"',
        ("build",),
    ),
    Stage("image", "an image of the test binaries", 'tests/gate/image "$ARGOSY_BIN_DIR" argosy:test', ("build",)),
    containers("image", TEST_IMAGE),
    Stage(
        "scenarios", "one scenario for each feature", pytest("tests/clients", "not full", 3, "load"), ("build", "tools")
    ),
    Stage(
        "e2e",
        "features with real clients, and what releases stored",
        pytest(E2E, "not (full or smoke)", 4),
        ("build", "tools", "image"),
        TEST_IMAGE,
    ),
)


def full(marks: str) -> tuple[Stage, ...]:
    """`marks` selects among the tests that the gate leaves out."""
    builds = ("tools", "release-image", "releases", "local", "optimised")
    loaded = {**RELEASE_IMAGE, **OPTIMISED}

    def under_load(name: str, about: str, command: str, needs: tuple[str, ...] = builds) -> Stage:
        return Stage(name, about, command, needs, loaded)

    def in_background(*stages: Stage) -> list[Stage]:
        return [replace(stage, in_background=True) for stage in stages]

    return (
        *in_background(
            Stage("release-image", "static release binaries and their image", "deploy/build/image argosy:latest"),
        ),
        BUILD,
        Stage(
            "rust",
            "Rust tests, including the slow ones",
            nextest("--run-ignored all --filterset 'not package(container-tests)'"),
            ("build",),
        ),
        USES,
        tools("full"),
        *CHECKS,
        Stage(
            "workflows",
            "actionlint",
            "PATH=$(deploy/build/tools actionlint):$PATH; actionlint .github/workflows/*.yml",
        ),
        Stage(
            "assertions",
            "the Rust tests of consensus, with the assertions of openraft",
            'workspace=(--package consensus --features failpoints "${assertions[@]}"); ' + nextest(),
        ),
        Stage("releases", "binaries of the last release", "tests/previous"),
        Stage(
            "optimised",
            "binaries that carry enough load to meet races",
            'ARGOSY_QUICK_BUILD="" source deploy/build/prepare; build_for_tests optimised "${optimised[@]}"',
        ),
        # These follow the other builds, because cargo lets only one command use the build cache at a time.
        *in_background(
            CLIPPY,
            Stage(
                "clippy-plain",
                "Rust lints without failpoints",
                "cargo clippy --workspace --all-targets --locked --quiet -- --deny warnings",
            ),
            Stage(
                "doctests", "examples in Rust documentation", 'cargo test "${workspace[@]}" --quiet --doc', ("build",)
            ),
            under_load(
                "simulation",
                "every stored plan and fixed seeds, on virtual time",
                f"{SIMULATE} --replay tests/simulation/*/*.json && replayed=0 || replayed=$?; "
                f'{SIMULATE} --seed {GATE_SEED},$(seq -s , 101 120); exit "$replayed"',
                ("optimised",),
            ),
        ),
        # The next two stages mostly wait and do not need the release build, so they run while it finishes.
        under_load(
            "kubernetes",
            "the chart on three machines",
            pytest(E2E, f"{marks} and kubernetes", 2),
            ("tools", "releases", "optimised"),
        ),
        under_load(
            "faults",
            "chaos, sabotage, soak and failpoints",
            pytest(E2E, f"{marks} and faults", 2, "loadgroup"),
            ("tools", "optimised"),
        ),
        under_load(
            "scenarios", "scenarios, four at a time", pytest("tests/clients", f"{marks} and not alone", 4, "load")
        ),
        under_load("alone", "scenarios that need the whole machine", pytest("tests/clients", f"{marks} and alone")),
        under_load(
            "e2e",
            "features with real clients and packages",
            pytest(E2E, f"{marks} and not (smoke or faults or kubernetes)", 4),
        ),
        containers("release-image", RELEASE_IMAGE),
    )


FUZZ = Stage("fuzz", "every fuzz target", "timeout --verbose --kill-after 60 40m tests/fuzz/run")
SEARCH = Stage("search", "new simulated seeds", f"{SIMULATE} --minutes 30", ("optimised",), OPTIMISED)
TIERS = {
    "default": DEFAULT,
    "gate": GATE,
    "full": full("not thorough"),
    "thorough": (*full("(full or not full)"), FUZZ, SEARCH),
}
# What only later tiers run.
LEFT_OUT = {
    "default": "lints, containers, simulation, scenarios, most e2e tests (--gate)",
    "gate": "tests marked full, the release build, large models, doctests, fault runs, stored plans (--full)",
    "full": "tests marked thorough, fuzzing, new simulated seeds (--thorough)",
    "thorough": "benchmarks (tests/bench)",
}
