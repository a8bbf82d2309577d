//! The file with the services of a host.

#[test]
fn a_wrong_file_names_the_line() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("agent.toml");
    let good = "[[service]]\nname = 'pay'\n[[service.check]]\nttl = '5s'\n";
    for (more, expected) in [
        ("interval = 5", "5: invalid type"),
        ("timeout = 'soon'", "5: \"soon\" is not a duration"),
        ("intervall = '5s'", "5: unknown field `intervall`"),
        ("\n[[service.check]]\ntcp = 'db'", "6: \"db\" is not HOST:PORT"),
        ("\n[[service.check]]\ninterval = '1s'", "6: a check needs exactly one of"),
        ("\n[[service]]\nname = 'pay'", "6: an earlier service has the id \"pay\""),
        ("\n[[service]]\nname = 'b'\nweight = 0", "6: weight must be 1 to 1024"),
        ("\n[[service]]\nport = 80", "6: missing field `name`"),
        ("[[service]", "5: "),
    ] {
        std::fs::write(&path, format!("{good}{more}")).expect("it is written");
        let error = roster_agent::file::read(&path).expect_err(more).to_string();
        assert!(error.contains(&format!("agent.toml:{expected}")), "{more}: {error}");
    }
}
