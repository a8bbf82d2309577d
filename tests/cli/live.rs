//! Watches and other long-running commands, tested against a real cluster.

use rustix::process::Signal;

use crate::run::{Cluster, Running, ended, out};

#[tokio::test]
async fn watched_lists_show_new_changed_and_deleted_objects() {
    let cluster = Cluster::start(1).await;
    let endpoints = cluster.endpoints();
    out(&["app", "put", "pay", "--self-preservation", "false"], &endpoints).await;
    let app = out(&["app", "show", "pay", "-o", "json"], &endpoints).await;
    assert!(app.replace(' ', "").contains(r#""self_preservation":false"#), "{app}");
    let mut instances = Running::start(&["instance", "list", "pay", "-w"], &endpoints);
    let mut apps = Running::start(&["app", "list", "--watch"], &endpoints);
    instances.line_with("ADDRESS").await;
    apps.line_with("pay").await;

    let register = ["instance", "register", "pay", "a", "--ip", "10.0.0.1", "--ttl", "10m"];
    out(&register, &endpoints).await;
    assert!(instances.line_with("10.0.0.1").await.contains("up"));
    let row = apps.line_with("pay").await;
    assert_eq!(
        row.split_whitespace().collect::<Vec<_>>(),
        ["pay", "1", "1", "0", "0", "0", "0", "0"]
    );

    out(&["instance", "drain", "pay/a", "--reason", "new disk"], &endpoints).await;
    instances.line_with("draining").await;
    let output = out(&["instance", "show", "pay", "a"], &endpoints).await;
    assert!(output.contains("OVERRIDE") && output.contains("new disk"), "{output}");
    let output = out(&["instance", "overrides"], &endpoints).await;
    assert!(output.contains("draining") && output.contains("new disk"), "{output}");
    out(&["instance", "resume", "pay/a", "--reason", "it is in"], &endpoints).await;
    instances.line_with("up").await;
    let events = out(&["events", "--app", "pay", "--instance", "a"], &endpoints).await;
    assert!(events.contains("new disk") && events.contains("it is in"), "{events}");

    out(&["instance", "deregister", "pay", "a"], &endpoints).await;
    instances.line_with("deleted, deregistered").await;
    let gone = ended(&["instance", "show", "pay", "a"], &endpoints).await;
    assert_eq!(gone.code, Some(3), "{gone:?}");
    let is_reported = gone.error.starts_with("roster: instance pay/a was removed at 2");
    assert!(is_reported && gone.error.contains("deregistered"), "{gone:?}");
    let create = ["session", "create", "--ttl", "10m", "--name", "host-1", "-o", "name"];
    let session = out(&create, &endpoints).await;
    out(&["lock", "acquire", "db", "--session", session.trim()], &endpoints).await;
    let sessions = out(&["session", "list"], &endpoints).await;
    assert!(sessions.contains("host-1") && sessions.contains("lock db"), "{sessions}");
    out(&["lock", "break", "db", "--reason", "it hangs"], &endpoints).await;
    let broken = out(&["events", "--lock", "db", "--reason", "operator"], &endpoints).await;
    assert!(broken.contains("it hangs") && !broken.contains("  put  "), "{broken}");

    out(&["app", "delete", "pay"], &endpoints).await;
    apps.line_with("deleted").await;
    assert_eq!(instances.signal(Signal::INT).await, Some(0));
    assert_eq!(apps.signal(Signal::TERM).await, Some(0));
    cluster.stop().await;
}

#[tokio::test]
async fn the_older_of_two_keep_alive_commands_for_an_instance_exits() {
    let cluster = Cluster::start(1).await;
    let endpoints = cluster.endpoints();
    let keep = |port| {
        let address = ["--ip", "10.0.0.1", "--port", port];
        [&["instance", "register", "pay", "a", "--ttl", "1s", "--keep-alive"][..], &address]
            .concat()
    };
    let mut old = Running::start(&keep("1"), &endpoints);
    old.line_with("pay/a is registered").await;
    let rejected = ended(&[&keep("3")[..], &["--create-only"]].concat(), &endpoints).await;
    assert_eq!(rejected.code, Some(4), "{rejected:?}");
    assert!(rejected.error.contains("10.0.0.1:1"), "{rejected:?}");

    let mut new = Running::start(&keep("2"), &endpoints);
    new.line_with("pay/a is registered").await;
    let message = old.error_with("another process took over pay/a").await;
    assert!(
        message.contains("10.0.0.1:2") && message.contains("do not register again"),
        "{message}"
    );
    assert_eq!(old.code().await, Some(4));
    let output = out(&["instance", "show", "pay", "a"], &endpoints).await;
    assert!(output.contains("10.0.0.1:2"), "{output}");
    assert_eq!(new.signal(Signal::INT).await, Some(0));
    assert_eq!(ended(&["instance", "show", "pay", "a"], &endpoints).await.code, Some(3));
    cluster.stop().await;
}

#[tokio::test]
async fn closing_a_session_removes_its_instances_and_locks() {
    let cluster = Cluster::start(1).await;
    let endpoints = cluster.endpoints();
    let mut keep =
        Running::start(&["session", "keep-alive", "--ttl", "10m", "-o", "name"], &endpoints);
    let id = keep.line_with("").await;
    out(&["instance", "register", "pay", "a", "--session", &id], &endpoints).await;
    out(&["lock", "acquire", "db", "--session", &id], &endpoints).await;
    let output = out(&["session", "show", &id], &endpoints).await;
    assert!(output.contains("instance  pay/a") && output.contains("lock      db"), "{output}");
    assert_eq!(keep.signal(Signal::INT).await, Some(0));
    for deleted in
        [&["session", "show", &id][..], &["instance", "show", "pay", "a"], &["lock", "get", "db"]]
    {
        assert_eq!(ended(deleted, &endpoints).await.code, Some(3), "{deleted:?}");
    }
    let id = out(&["session", "create", "--ttl", "10m", "-o", "name"], &endpoints).await;
    out(&["session", "keep-alive", id.trim(), "--once"], &endpoints).await;
    out(&["session", "destroy", id.trim()], &endpoints).await;
    cluster.stop().await;
}

#[tokio::test]
async fn documents_are_replaced_only_if_unchanged() {
    let cluster = Cluster::start(1).await;
    let endpoints = cluster.endpoints();
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(file.path(), "{\"qps\": 10}\n").expect("written");
    let path = file.path().display().to_string();
    let put = ["app", "document", "put", "pay", "flow", &path];
    out(&[&put[..], &["--create-only", "--by", "ops"]].concat(), &endpoints).await;
    assert_eq!(
        out(&["app", "document", "show", "pay", "flow"], &endpoints).await,
        "{\"qps\":10}\n"
    );
    assert_eq!(ended(&[&put[..], &["--create-only"]].concat(), &endpoints).await.code, Some(4));
    let other = ended(&[&put[..], &["--if-revision", "1"]].concat(), &endpoints).await;
    assert_eq!(other.code, Some(4), "{other:?}");
    assert!(out(&["app", "documents", "pay"], &endpoints).await.contains("ops"));
    out(&["app", "document", "delete", "pay", "flow"], &endpoints).await;
    cluster.stop().await;
}

#[tokio::test]
async fn the_welcome_text_has_the_dashboard_address_and_a_working_demo_command() {
    let cluster = Cluster::start(1).await;
    let dashboard = format!("http://{}/ui/", cluster.nodes[0]);
    assert!(cluster.welcome.iter().any(|line| line.contains(&dashboard)), "{:?}", cluster.welcome);
    let demo = cluster.welcome.iter().find(|line| line.contains(" demo ")).expect("the command");
    // The printed command may begin with `cargo`, so take only the arguments from `demo` on.
    let (binary, arguments) = demo.trim().split_once(' ').expect("arguments");
    assert!(binary.ends_with("roster") || binary == "cargo", "{demo}");
    let arguments: Vec<&str> = arguments.split(' ').skip_while(|word| *word != "demo").collect();
    let few = ["--instances", "10", "--workers", "2", "--rate", "600", "--seed", "7"];
    let mut demo = Running::start(&[&arguments[..], &few].concat(), "");
    demo.line_with("Until Ctrl-C the demo keeps generating changes").await;
    for happens in ["form a ring", "registered; each one adds a shard", "Summary: "] {
        demo.line_with(happens).await;
    }
    assert_eq!(demo.signal(Signal::INT).await, Some(0));
    assert_eq!(out(&["app", "list", "-o", "name"], &cluster.endpoints()).await, "", "left behind");
    cluster.stop().await;
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn all_nodes_exit_when_roster_dev_is_killed() {
    Cluster::start(3).await.kill_all_at_once().await;
}
