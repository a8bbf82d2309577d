//! Tests of the files that define a host's services. `cluster-tests/consul/files.py` also checks
//! that the agent reads Consul's files the same way as Consul does.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use roster_agent::file::{Definitions, read};
use serde_json::json;
use tempfile::TempDir;

use crate::{Local, settings};

fn dir(files: &[(&str, &str)]) -> TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    for (name, text) in files {
        fs::write(dir.path().join(name), text).expect("it is written");
    }
    dir
}

/// Reads the definitions in a directory, and strips the directory's path from all messages.
fn read_dir(dir: &TempDir) -> Result<Definitions, String> {
    let short = |text: &str| text.replace(&format!("{}/", dir.path().display()), "");
    let mut read = read(&[dir.path()]).map_err(|e| short(&e.to_string()))?;
    read.without_effect.iter_mut().for_each(|line| *line = short(line));
    Ok(read)
}

fn error_of(name: &str, text: &str) -> String {
    read_dir(&dir(&[(name, text)])).expect_err(text)
}

/// Checks that each `(content, expected)` case, saved as the file `name`, fails with an error that
/// starts with `name:expected`.
fn assert_errors(name: &str, cases: &[(&str, &str)]) {
    let errors = cases.iter().map(|(text, expected)| (text, expected, error_of(name, text)));
    let wrong: Vec<_> =
        errors.filter(|(_, start, error)| !error.starts_with(&format!("{name}:{start}"))).collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn an_error_in_a_file_names_the_line() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("agent.toml");
    let good = "[[service]]\nname = 'pay'\n[[service.check]]\nttl = '5s'\n";
    for (more, expected) in [
        ("interval = 5", "5: `interval` needs a unit and quotes"),
        ("timeout = 'soon'", "5: \"soon\" is not a duration"),
        ("intervall = '5s'", "5: unknown field `intervall`"),
        ("\n[[service.check]]\ntcp = 'db'", "6: \"db\" is not HOST:PORT"),
        ("\n[[service.check]]\ninterval = '1s'", "6: a check needs exactly one of"),
        ("\n[[service]]\nname = 'pay'", "6: an earlier service has the id \"pay\""),
        ("\n[[service]]\nname = 'b'\nweight = 0", "6: weight must be 1 to 1024"),
        ("\n[[service]]\nport = 80", "6: missing field `name`"),
        ("[[service]", "5: "),
        ("avoids_loopback = true", "5: unknown field `avoids_loopback`"),
        ("[service.consul]", "5: unknown field `consul`"),
    ] {
        fs::write(&path, format!("{good}{more}")).expect("it is written");
        let error = read(&[&path]).expect_err(more).to_string();
        assert!(error.contains(&format!("agent.toml:{expected}")), "{more}: {error}");
    }
}

#[test]
fn several_paths_are_merged_and_consuls_own_settings_may_have_any_form() {
    let settings =
        "dns_config {\n service_ttl { \"*\" = \"5s\" }\n}\nenable_script_checks = true\n";
    let service =
        "service {\n name = \"a\"\n enable_tag_override = true\n weights { warning = 1 }\n}";
    let one = dir(&[("consul.hcl", settings), ("a.hcl", service)]);
    let other = dir(&[("b", "[[service]]\nname = 'b'")]);
    let read = read(&[one.path(), &other.path().join("b")]).expect("they are valid");
    assert_eq!(Vec::from_iter(read.services.iter().map(|it| it.id())), ["a", "b"]);
    let listed = ["a.hcl:3: `enable_tag_override`", "consul.hcl:1: this file"];
    assert!(
        listed.iter().enumerate().all(|(at, it)| read.without_effect[at].contains(it)),
        "{read:?}"
    );
    let mixed = format!("{settings}Services {{ name = \"a\" }}");
    assert!(error_of("consul.hcl", &mixed).starts_with("consul.hcl:2: "));
}

#[test]
fn a_toml_mistake_gets_an_error_that_suggests_the_fix() {
    let check = "begin each check with `[[service.check]]`";
    assert_errors(
        "a.toml",
        &[
            ("\n[service]\nname = 'a'", "2: begin each service with `[[service]]`"),
            ("[[services]]\nname = 'a'", "1: begin each service with `[[service]]`"),
            ("[service]\nname = 'a'\n[service]\nname = 'b'", "3: write `[[service]]`"),
            ("name = 'a'", "1: `name` belongs to a service; write `[[service]]`"),
            ("[[service]]\nname = 'a'\n[service.check]\nttl = '5s'", &format!("3: {check}")),
            ("[[service]]\nname = 'a'\ncheck = { ttl = '5s' }", &format!("3: {check}")),
            ("[[service]]\nname = 'a'\n[[check]]\nttl = '5s'", &format!("3: {check}")),
            ("[[service]]\nname = 'a'\n[[service.checks]]\nttl = '5s'", &format!("3: {check}")),
            ("[[service]]\nname = 'a'\nttl = '5s'", "3: `ttl` belongs to a check"),
            ("[[service]]\nname = 'a'\n[[service.check]]\nport = 1", "4: `port` belongs to the"),
            ("[[service]]\nname = 'a'\naddress = 'db'", "3: write `ip` instead of `address`"),
            ("[[service]]\nname = 'a'\nport = '80'", "3: `port` is a number; write it without"),
            ("[[service]]\nname = 'a'\ntags = 'a'", "3: `tags` is a list"),
            ("[[service]]\nname = 'a'\nversion = 1.8", "3: `version` must be a string"),
            ("[[service]]\nname = 'a'\nmetadata = { a.b = 'c' }", "3: a key with dots needs"),
            ("[[service]]\nname = 'a'\nmetadata = { a = true }", "3: `a` must be a string"),
            ("[[service]]\nname = 'a'\ncheck = [{ command = 'a b' }]", "3: `command` is a list"),
            ("service {\n  name = \"a\"\n}", "1: this is not TOML; Consul files must be named"),
        ],
    );
}

#[tokio::test]
async fn the_files_of_a_directory_are_merged() {
    let dir = dir(&[
        ("10-web.hcl", "service {\n name = \"web\"\n port = 1\n check { ttl = \"1h\" }\n}"),
        ("9-web.json", r#"{"service": {"name": "web", "port": 2, "check": {"ttl": "2h"}}}"#),
        (".db.toml", "[[service]]\nname = 'db'"),
        ("0-checks.json", r#"{"check": {"name": "disk", "service_id": "web", "ttl": "1h"}}"#),
        ("empty.hcl", ""),
        ("empty.json", ""),
        ("web.hcl.old", "not read"),
    ]);
    fs::create_dir(dir.path().join("directory.json")).expect("a directory");
    let Definitions { services, without_effect, .. } = read_dir(&dir).expect("it is valid");
    let replaced = "10-web.hcl:1: this definition of the service \"web\" is ignored, because the \
                    definition at 9-web.json:1 has the same id";
    assert_eq!(without_effect, [replaced]);

    let local = Local::with(settings(), services);
    let services = local.get("services").await;
    assert_eq!([&services["db"]["Service"], &services["web"]["Port"]], [&json!("db"), &json!(2)]);
    let checks = local.get("checks").await;
    assert_eq!(Vec::from_iter(checks.as_object().expect("checks").keys()), ["disk", "service:web"]);

    fs::write(dir.path().join("web.toml"), "\n[[service]]\nname = 'web'").expect("written");
    let error = read_dir(&dir).expect_err("only Consul's files replace each other");
    assert!(
        error.starts_with("web.toml:2: an earlier service has the id \"web\", at 9-web.json:1")
    );
}

#[test]
fn ignored_settings_are_listed_without_their_values() {
    let agent = "datacenter = \"east\"\nretry_join = [\"a\"]\nacl {\n tokens { agent = \"secret\" }\n}\n\
                 check {\n name = \"disk\"\n args = [\"df\"]\n}";
    let web = r#"{"services": [
        {"name": "web", "port": 1,
         "port": 2,
         "token": "secret",
         "connect": {"sidecar_service": {}}, "proxy": null},
        {"name": "gate", "kind": "mesh-gateway"}
    ]}"#;
    let read = read_dir(&dir(&[("agent.hcl", agent), ("web.json", web)])).expect("valid");
    assert_eq!(Vec::from_iter(read.services.iter().map(|it| (it.id(), it.port))), [("web", 2)]);
    assert_eq!(Vec::from_iter(read.host_checks.iter().map(|it| it.id.as_deref())), [Some("disk")]);
    assert_eq!(
        read.without_effect,
        [
            "agent.hcl:1: `datacenter` has no effect: use --datacenter on the nodes instead",
            "agent.hcl:2: `retry_join` has no effect: use --endpoint instead",
            "agent.hcl:3: `acl` has no effect: only services and checks are read",
            "web.json:2: `port` has no effect: the key appears again later, and the last value wins",
            "web.json:4: `token` has no effect: Roster has no equivalent",
            "web.json:5: `connect` has no effect: Roster has no service mesh",
            "web.json:6: a proxy or gateway has no effect: Roster has no service mesh",
        ]
    );
}

#[test]
fn hcl_1_only_syntax_gets_an_error_that_suggests_the_fix() {
    let cases = [
        ("port = 80,", "3: remove the comma"),
        ("port = 80 id = \"a\"", "3: put each attribute"),
        ("check { ttl = \"1h\" id = \"a\" }", "3: put each attribute"),
        ("check { ttl = \"1h\", id = \"a\" }", "3: remove the comma"),
        ("check { ttl = \"1h\"\n}", "3: put each attribute"),
        ("check {\nttl = \"1h\" }", "4: put each attribute"),
        ("\"port\" = 80", "3: a key in a block must not contain quotes"),
        ("meta { \"a\" = \"b\" }", "3: a key in a block must not contain quotes"),
        ("checks = [{\nheader { a = [\"b\"] }\n}]", "4: write `=` after the key"),
        ("checks = [{ ttl = \"1h\" id = \"a\" }]", "3: put each attribute"),
        ("check\n{\nttl = \"1h\"\n}", "3: move the `{`"),
        ("port = 0x50", "3: write this number in decimal"),
        ("tags = [\"a\"]\ntags = [\"b\"]", "4: this key is defined twice; merge the"),
        ("meta = {\na = \"1\"\n\"a\" = \"2\"\n}", "5: `a` is defined twice; merge the"),
        (r#"tags = ["\x41"]"#, "3: write this escape with `u`"),
        ("port =\n80", "3: write the value on the same line as its key"),
        (r#"tags = ["${f("a")}"]"#, "3: `${…}` contains a backslash or a quote"),
        // HCL 2 would parse the first of these as containing a tab, and the second as two tags.
        (r#"tags = ["${a\tb}"]"#, "3: `${…}` contains a backslash or a quote"),
        (r#"tags = ["${a", "b}"]"#, "3: `${…}` contains a backslash or a quote"),
        ("tags = [<<E\na\nE]", "3: the end of this heredoc needs a line of its own"),
        ("connect { sidecar_service {} }", "3: put each attribute, block and closing `}`"),
        ("check {", "4: the file ends before the `}`"),
        ("port = 089", "3: a number that begins with 0 is octal"),
        ("port = 40 + 40", "3: expected a quoted string, a number"),
    ];
    let texts = cases.map(|(text, _)| format!("service {{\nname = \"web\"\n{text}\n}}\n"));
    let cases = texts.iter().zip(cases).map(|(text, (_, expected))| (text.as_str(), expected));
    assert_errors("a.hcl", &Vec::from_iter(cases));
}

#[test]
fn a_mistake_in_a_file_of_consul_names_its_line() {
    let web = |more: &str| format!("{{\"service\": {{\n\"name\": \"web\",\n{more}\n}}}}");
    let twice = r#"{"services": [{"name": "a", "check": {"id": "up", "ttl": "1h"}},
                                 {"name": "b", "check": {"id": "up", "ttl": "1h"}}]}"#;
    assert_errors(
        "a.json",
        &[
            (&web(r#""port": 80,"#), "4: this is not JSON: trailing comma"),
            (&web(r#""port": "80""#), "3: Port: invalid type"),
            (&web(r#""prot": 80"#), "3: unknown field \"prot\""),
            (&web("\"check\": {\n\"ttl\": \"soon\"}"), "4: TTL: \"soon\" is not a duration"),
            (
                &web("\"check\": {\n\"alias_service\": \"db\"}"),
                "4: AliasService: Roster supports only",
            ),
            (&web(r#""checks": ["a"]"#), "3: `checks` must be an object"),
            // A Docker check's command must not run on the host instead of in the container.
            (
                &web("\"check\": {\"args\": [\"true\"],\n\"docker_container_id\": \"f9\"}"),
                "4: checks that use `docker_container_id` are not supported",
            ),
            (twice, "2: the check id \"up\" is already in use"),
            (
                r#"{"check": {"id": "up", "ttl": "1h", "service_id": "db"}}"#,
                "1: no file has a service with the id \"db\"",
            ),
            ("[]", "1: write one object"),
        ],
    );
}

#[test]
fn deeply_nested_or_very_long_files_give_an_error() {
    let many = |text: &str| text.repeat(100_000);
    for (name, text) in [
        ("a.json", many("[")),
        ("a.json", many("{\"a\":")),
        ("a.hcl", many("a {\n")),
        ("a.hcl", format!("a = {}", many("[{a="))),
        ("a.hcl", format!("a = {}", many("("))),
        ("a.hcl", format!("a = {}1", many("1+"))),
        ("a.hcl", format!("a = {}1", many("!"))),
        ("a.hcl", format!("a = {}", many("\"${"))),
        ("a.hcl", format!("{}{{}}", many("a "))),
        ("a.toml", format!("a = {}", many("[{a="))),
        ("a.toml", format!("{}a = 1", many("a."))),
    ] {
        let text = text.replacen('a', "service", 1);
        assert!(error_of(name, &text).starts_with(&format!("{name}:")));
    }
    let endless = read(&["/dev/zero"]).expect_err("it has no end").to_string();
    assert!(endless.contains("more than 4194304 bytes"), "{endless}");
}

#[tokio::test]
async fn a_script_runs_only_if_nobody_else_may_change_its_file_or_its_directory() {
    let inside = "service {\n name = \"db\"\n check { args = [\"echo\", \"${A:-%{b}}\"] }\n}";
    let outside = "service { name = \"db\" }\n\
                   check = { id = \"up\", service_id = \"db\", args = [\"true\"] }";
    let allow = |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode));
    for (text, line) in [(inside, 1), (outside, 2)] {
        let own = dir(&[("db.hcl", text)]);
        let shared = dir(&[]);
        let file = own.path().join("db.hcl");
        symlink(&file, shared.path().join("link.hcl")).expect("a link");
        read_dir(&shared).expect("both are ours");

        allow(shared.path(), 0o1777).expect("it is changed");
        let error = read_dir(&shared).expect_err("anybody may have made the link");
        let dir = shared.path().display();
        let expected = format!(
            "link.hcl:{line}: a check runs a command or reads a file, so {dir} must belong"
        );
        assert!(error.starts_with(&expected), "{error}");

        allow(&file, 0o666).expect("it is changed");
        let error = read_dir(&own).expect_err("anybody may have written it");
        assert!(
            error.contains("a check runs a command or reads a file, so db.hcl must belong"),
            "{error}"
        );
    }

    let services = read_dir(&dir(&[("db.hcl", inside)])).expect("it is valid").services;
    assert_eq!(services[0].checks[0].timeout, "30s".parse().ok());
    let result = Local::with(settings(), services).first_result("service:db").await;
    assert_eq!(result, "passing echo: exit status: 0: ${A:-%{b}}");
}
