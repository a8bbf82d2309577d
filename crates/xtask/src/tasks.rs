//! Defines all tasks, and the order in which `cargo xtask check`, `ci` and `nightly` run them.

/// A named shell command.
#[derive(Debug)]
pub struct Task {
    pub name: &'static str,
    pub about: &'static str,
    /// A command for `sh`, run in the repository's root. Further arguments are appended. It can use
    /// these variables:
    ///
    /// - `$target`: Cargo's target directory.
    /// - `$roster`: the binary that [`BINARIES`] builds.
    /// - `$optimized`: the Cargo option that optimizes the server for the long suites.
    /// - `$long_suites`: the Cargo options that select the long suites.
    pub command: &'static str,
}

impl Task {
    /// Returns true if [`BINARIES`] must run before this task.
    pub fn needs_binaries(&self) -> bool {
        self.command.contains("$roster")
    }
}

pub const fn task(name: &'static str, about: &'static str, command: &'static str) -> Task {
    Task { name, about, command }
}

/// The order in which to run tasks. A plan is a list of stages, which run one after the other. Each
/// stage consists of lanes that run in parallel. Each lane is a list of tasks that run in order.
pub type Plan<'a> = &'a [&'a [&'a [Task]]];

/// The checks to run before a commit.
pub const CHECK: Plan = &[&[&[FORMAT, LINT]], &[&[TESTS]]];

/// The checks for every commit, as run by `cargo xtask ci`.
pub const CI: Plan = &[
    &[&[BINARIES], &[FORMAT, LICENCES, VERSION, WORKFLOWS]],
    // These suites often wait, for example for an expiry, and leave the CPU to the compiler.
    &[&[BUILD], &[PYTHON, DEPLOY], &[SENTINEL, SCHEMATHESIS]],
    &[&[TESTS, DOCS, LONG_TESTS]],
    &[&[CLIENTS], &[FUZZER]],
];

/// The checks that are too slow for every commit, as run by `cargo xtask nightly`. Most run programs
/// of other projects.
pub const NIGHTLY: Plan = &[
    &[&[BINARIES]],
    &[&[EUREKA, AGENT], &[CONSUL, KUBERNETES, INFRASTRUCTURE]],
    // The OpenStack and dashboard tests depend on work that the nodes do in low-priority threads,
    // such as building long instance lists. Another suite would starve those threads, so only steps
    // with an even lower priority run alongside these tests.
    &[&[OPENSTACK, DASHBOARD, SYSTEMD, FRAMEWORKS, XDS], &[RUSTDOC, CRATES]],
];

/// Builds the binaries for the test suites that are written in other languages.
///
/// The command passes `--examples` so that Cargo enables the same dependency features as for the
/// tests. This avoids building the dependencies twice.
///
/// The binaries contain an optimized server, and a later unoptimized build would replace them in
/// Cargo's `debug` directory. They are therefore hard-linked into a separate directory.
pub const BINARIES: Task = task(
    "binaries",
    "Build the binaries that the suites in other languages use",
    r#"cargo build --locked $optimized --workspace --bins --examples &&
       mkdir -p "$target/xtask/bin" && cd "$target/debug" &&
       ln -f roster fuzz conformance-driver ../xtask/bin"#,
);
const FORMAT: Task = task("format", "Check the formatting", "cargo fmt --all --check");
const LICENCES: Task =
    task("licences", "Check the dependencies with cargo-deny", "crates/xtask/deny");
const VERSION: Task =
    task("version", "Check that all files state the same version", "crates/xtask/check-version");
const WORKFLOWS: Task =
    task("workflows", "Check GitHub's workflows with actionlint", "crates/xtask/check-workflows");
pub const BUILD: Task = task(
    "build",
    "Build all tests",
    "nice -n 19 cargo build --locked --workspace --tests &&
     nice -n 19 cargo build --locked $optimized --workspace $long_suites",
);
pub const LINT: Task = task(
    "lint",
    "Build all tests without optimizations, and check all code with Clippy",
    // Cargo ignores `--test NAME` beside `--tests`.
    "cargo build --locked --workspace --tests && cargo build --locked --workspace $long_suites",
);
const RUSTDOC: Task = task(
    "rustdoc",
    "Check the doc comments with rustdoc, and check the code without test-only features",
    "nice -n 19 cargo check --locked && RUSTDOCFLAGS=-Dwarnings nice -n 19 cargo doc --locked --workspace --no-deps --document-private-items",
);
const CRATES: Task = task(
    "crates",
    "Check that the Rust client can be published",
    "nice -n 19 crates/xtask/check-crates",
);
/// Tests with real nodes spend much of their time waiting, so more tests run in parallel than there
/// are cores.
const TESTS: Task = task(
    "tests",
    "Run the unit, API and CLI tests, and the leader failover tests",
    "RUST_TEST_THREADS=$(($(getconf _NPROCESSORS_ONLN) + 2)) \
     cargo test --locked --workspace --no-fail-fast",
);
/// Runs the long test suites. The tests for the benchmarks run `$target/debug/roster`, so that
/// binary is built first.
const LONG_TESTS: Task = task(
    "long-tests",
    "Run the scenarios, the fuzzer's test and the benchmarks' tests, or those that match NAME",
    "cargo build --locked $optimized --workspace --bins --examples &&
     RUST_TEST_THREADS=$(($(getconf _NPROCESSORS_ONLN) + 2)) \
     cargo test --locked $optimized --workspace --no-fail-fast $long_suites",
);
const FUZZER: Task = task(
    "fuzzer",
    "Run 16 seeds of the fuzzer",
    r#"nice -n 19 "$(dirname "$roster")/fuzz" 0..16 --require-marks"#,
);
const PYTHON: Task =
    task("python", "Test the Python client", r#"clients/python/run-tests "$roster""#);
const OPENSTACK: Task =
    task("openstack", "Test the drivers for OpenStack", r#"clients/openstack/run-tests "$roster""#);
const SENTINEL: Task =
    task("sentinel", "Test the jars for Sentinel", r#"clients/sentinel/run-tests "$roster""#);
const CLIENTS: Task = task(
    "clients",
    "Run the same scenarios with all four clients",
    r#"cluster-tests/clients/run-tests "$roster" -k "not (grpc or spring or counter)""#,
);
const FRAMEWORKS: Task = task(
    "frameworks",
    "Test the clients with gRPC and Spring Boot, and run examples/counter",
    r#"cluster-tests/clients/run-tests "$roster" -k "grpc or spring or counter""#,
);
const AGENT: Task = task(
    "agent",
    "Test the agent with real programs",
    r#"cluster-tests/agent/run-tests "$roster""#,
);
const INFRASTRUCTURE: Task = task(
    "infrastructure",
    "Run Patroni, Nomad, Vault, RabbitMQ and OpenTofu on Roster",
    r#"cluster-tests/infrastructure/run-tests "$roster""#,
);
const XDS: Task =
    task("xds", "Test xDS with gRPC in four languages", r#"cluster-tests/xds/run-tests "$roster""#);
const DASHBOARD: Task = task(
    "dashboard",
    "Test the dashboard in a browser",
    r#"cluster-tests/browser/run-tests "$roster""#,
);
const CONSUL: Task =
    task("consul", "Compare with Consul", r#"cluster-tests/consul/run-tests "$roster""#);
const EUREKA: Task =
    task("eureka", "Compare with Eureka", r#"cluster-tests/eureka/run-tests "$roster""#);
const SCHEMATHESIS: Task = task(
    "schemathesis",
    "Test the nodes against the OpenAPI document",
    r#"cluster-tests/openapi/run-tests "$roster""#,
);
/// Tests the commands in the documentation. Uses the unoptimized binary, because that is what
/// someone who follows the README builds.
const DOCS: Task = task(
    "docs",
    "Run the commands of the README and the tutorial, and check all links",
    r#"cargo build --locked --workspace --bin roster --examples &&
       cluster-tests/docs/run-tests "$target/debug/roster""#,
);
const DEPLOY: Task = task("deploy", "Check the files in deploy/", r#"deploy/check "$roster""#);
const KUBERNETES: Task = task(
    "kubernetes",
    "Test the Helm chart and the commands in its guide",
    r#"timeout --foreground 600 deploy/check-kubernetes "$roster""#,
);
const SYSTEMD: Task =
    task("systemd", "Test the Debian package in a container", r#"deploy/check-package "$roster""#);

/// Maintenance tasks, such as regenerating files or building a release. They are not part of
/// any [`Plan`].
pub const CHORES: &[Task] = &[
    task(
        "fuzz",
        "Run the fuzzer with random seeds until one fails, or with SEEDS",
        "cargo run --release --package cluster-tests --bin fuzz --",
    ),
    task(
        "scripts",
        "Update the expected output in the state machines' test scripts",
        "UPDATE_SCRIPTS=1 cargo test --workspace --lib --test registry scripts::",
    ),
    task(
        "openapi",
        "Write api/openapi.json from the routes",
        "UPDATE_OPENAPI=1 cargo test --workspace --test api checked_in",
    ),
    task("book", "Build the docs as a book with search", r#"crates/xtask/book "$target/book""#),
    task(
        "screenshots",
        "Take the screenshots in docs/guides/dashboard",
        r#"cluster-tests/browser/run-tests "$roster" --screenshots"#,
    ),
    task(
        "formats",
        "Record the storage and wire formats after raising CLUSTER_VERSION",
        "WRITE_FORMATS=1 cargo test --package xtask formats::",
    ),
    task(
        "limits",
        "Record the limits in the source after updating docs/reference/limits.md",
        "WRITE_LIMITS=1 cargo test --package xtask limits::",
    ),
    task(
        "keep-data",
        "Save this version's node data, agent data and backup for the compatibility tests",
        r#"cluster-tests/releases/keep "$roster""#,
    ),
    task(
        "upgrade",
        "Test an upgrade under load from the last release or COMMIT, and the rollback",
        "crates/xtask/upgrade",
    ),
    task(
        "bench",
        "Measure 2,000 agents (fleet), a million instances (scale), or two builds (versus FILE)",
        "cargo build --release && cargo run --release --package roster-bench --",
    ),
    task(
        "home",
        "Change the Go module paths, the Maven group and the links to the project address HOME",
        "crates/xtask/home",
    ),
    task("compare", "Benchmark Roster against etcd and ZooKeeper", "bench/compare/run"),
    task(
        "compare-consul",
        "Measure the CPU time that Roster and Consul take for keys",
        r#"cargo build --release && bench/consul/run "$target/release/roster""#,
    ),
    task(
        "compare-xds",
        "Measure the agent's xDS and go-control-plane in turn",
        r#"cargo build --release && go run -C bench/xds . "$(realpath "$target/release/roster")""#,
    ),
    task(
        "release",
        "Set VERSION everywhere, and build the files of that release",
        "crates/xtask/release",
    ),
    task(
        "advisories",
        "Look for known vulnerabilities in the dependencies",
        "crates/xtask/advisories",
    ),
];

/// Returns the steps of a plan.
pub fn steps(plan: Plan<'_>) -> impl Iterator<Item = &Task> {
    plan.iter().copied().flatten().copied().flatten()
}

/// Returns all tasks, both checks and maintenance tasks. The result can contain duplicates.
pub fn all() -> impl Iterator<Item = &'static Task> {
    steps(CI).chain(steps(CHECK)).chain(steps(NIGHTLY)).chain(CHORES)
}
