//! All tasks, and the order in which `check` and `ci` run them.

/// A command with a name.
#[derive(Debug)]
pub struct Task {
    pub name: &'static str,
    pub about: &'static str,
    /// A command for `sh`, which runs in the repository's root. Further arguments are appended.
    /// `$target` is Cargo's target directory, and `$roster` the program that [`PROGRAM`] builds.
    pub command: &'static str,
    /// True if Clippy checks the crates of the workspace whenever the command compiles one.
    pub has_clippy: bool,
}

impl Task {
    pub fn needs_program(&self) -> bool {
        self.command.contains("$roster")
    }

    /// Marks a task that builds optimized programs, whose code Clippy would change.
    const fn optimized(self) -> Self {
        Self { has_clippy: false, ..self }
    }
}

pub const fn task(name: &'static str, about: &'static str, command: &'static str) -> Task {
    Task { name, about, command, has_clippy: true }
}

/// Stages run one after the other. The lanes of a stage run side by side, and the steps of a lane in
/// their order.
pub type Plan<'a> = &'a [&'a [&'a [Task]]];

/// What to run before a commit.
pub const CHECK: Plan = &[&[&[FORMAT, LINT]], &[&[QUICK_TESTS]]];

/// All checks.
pub const CI: Plan = &[
    &[&[PROGRAM], &[FORMAT, LICENCES, VERSION, WORKFLOWS]],
    // These suites often wait, for example for an expiry, and leave the CPU to the compiler.
    &[&[BUILD], &[PYTHON, EUREKA, DOCS], &[SENTINEL, CONSUL, SCHEMATHESIS, DEPLOY, KUBERNETES]],
    &[&[TESTS]],
    // OpenStack's long lists and the dashboard's pages need the nodes' low-priority threads, which
    // another suite would starve. Only steps of a still lower priority run beside them.
    &[&[OPENSTACK, DASHBOARD, AGENT, SYSTEMD], &[FUZZER, RUSTDOC, CRATES]],
    &[&[CLIENTS, XDS]],
];

/// `--examples` gives the dependencies the features that the tests need, so they are built once.
pub const PROGRAM: Task = task(
    "program",
    "Build the programs",
    "cargo build --locked --workspace --profile test --bins --examples",
);
const FORMAT: Task = task("format", "Check the formatting", "cargo fmt --all --check");
const LICENCES: Task =
    task("licences", "Check the dependencies with cargo-deny", "crates/xtask/deny");
const VERSION: Task =
    task("version", "Check that all files have one version", "crates/xtask/check-version");
const WORKFLOWS: Task =
    task("workflows", "Check GitHub's workflows with actionlint", "crates/xtask/check-workflows");
pub const BUILD: Task = task(
    "build",
    "Build the tests, and check all code with Clippy",
    "nice -n 19 cargo build --locked --workspace --profile test --tests",
);
pub const LINT: Task = task(
    "lint",
    "Like build, without optimizing the server",
    "cargo build --locked --workspace --tests",
);
const RUSTDOC: Task = task(
    "rustdoc",
    "Check the comments with rustdoc, and the code without the features that tests switch on",
    "nice -n 19 cargo check --locked && RUSTDOCFLAGS=-Dwarnings nice -n 19 cargo doc --locked --workspace --no-deps --document-private-items",
);
const CRATES: Task = task(
    "crates",
    "Check that the Rust client can be published",
    "nice -n 19 crates/xtask/check-crates",
);
/// Tests with real nodes often wait, so more of them run than there are cores.
const TESTS: Task = task(
    "tests",
    "Run the Rust tests",
    "RUST_TEST_THREADS=$(($(getconf _NPROCESSORS_ONLN) + 2)) cargo test --locked --workspace --no-fail-fast",
);
const QUICK_TESTS: Task = task(
    "quick-tests",
    "Run the Rust tests that start no cluster",
    "cargo test --locked --workspace --profile dev --no-fail-fast --lib --bins --test api --test client --test registry",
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
const CLIENTS: Task =
    task("clients", "Test the four clients alike", r#"cluster-tests/clients/run-tests "$roster""#);
const AGENT: Task = task(
    "agent",
    "Test the agent with real programs",
    r#"cluster-tests/agent/run-tests "$roster""#,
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
const DOCS: Task = task(
    "docs",
    "Run the commands of the README and the tutorial, and check all links",
    r#"cluster-tests/docs/run-tests "$roster""#,
);
const DEPLOY: Task = task("deploy", "Check the files in deploy/", r#"deploy/check "$roster""#);
const KUBERNETES: Task = task(
    "kubernetes",
    "Test the Helm chart and the manual's commands",
    r#"timeout --foreground 600 deploy/check-kubernetes "$roster""#,
);
const SYSTEMD: Task =
    task("systemd", "Test the Debian package in a container", r#"deploy/check-package "$roster""#);

/// Tasks that are not checks.
pub const CHORES: &[Task] = &[
    task(
        "fuzz",
        "Run the fuzzer with random seeds until one fails, or with SEEDS",
        "cargo run --release --package cluster-tests --bin fuzz --",
    )
    .optimized(),
    task(
        "scripts",
        "Write the present effects into the scripts of the state machine",
        "UPDATE_SCRIPTS=1 cargo test --workspace --profile dev --test registry scripts::",
    ),
    task(
        "openapi",
        "Write api/openapi.json from the routes",
        "UPDATE_OPENAPI=1 cargo test --workspace --profile dev --test api checked_in",
    ),
    task("book", "Build the manuals as a book with search", r#"crates/xtask/book "$target/book""#),
    task(
        "screenshots",
        "Take the pictures in docs/guides/dashboard",
        r#"cluster-tests/browser/run-tests "$roster" --screenshots"#,
    ),
    task(
        "formats",
        "Pin what nodes store and send, after LEVEL was raised",
        "WRITE_FORMATS=1 cargo test --package xtask formats::",
    ),
    task(
        "keep-data",
        "Keep a data directory, an agent's directory and a backup of this version for the tests",
        r#"cluster-tests/releases/keep "$roster""#,
    ),
    task(
        "upgrade",
        "Test an upgrade under load from COMMIT, and the way back",
        "crates/xtask/upgrade",
    ),
    task(
        "bench",
        "Measure a million instances (scale), or compare two builds (versus FILE)",
        "cargo build --release && cargo run --release --package roster-bench --",
    )
    .optimized(),
    task(
        "home",
        "Name the Go modules, the Maven group and the links after HOME",
        "crates/xtask/home",
    ),
    task("compare", "Measure Roster, etcd and ZooKeeper in turn", "bench/compare/run").optimized(),
    task(
        "compare-xds",
        "Measure the agent's xDS and go-control-plane in turn",
        r#"cargo build --release && go run -C bench/xds . "$(realpath "$target/release/roster")""#,
    )
    .optimized(),
    task(
        "release",
        "Set VERSION everywhere, and build the files of that release",
        "crates/xtask/release",
    )
    .optimized(),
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

/// Returns all steps and chores, some of them twice.
pub fn all() -> impl Iterator<Item = &'static Task> {
    steps(CI).chain(steps(CHECK)).chain(CHORES)
}
