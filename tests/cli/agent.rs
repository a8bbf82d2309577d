//! Signal handling, configuration files and exit codes of `roster run` and `roster agent`.

use rustix::process::Signal;

use crate::run::{Cluster, Running, ended, out};

async fn watch(endpoints: &str) -> Running {
    out(&["app", "put", "pay"], endpoints).await;
    let mut watch = Running::start(&["watch", "--app", "pay", "-o", "json"], endpoints);
    watch.line_with("initial-state-end").await;
    watch
}

#[tokio::test]
async fn a_command_is_registered_drained_before_it_gets_the_signal_and_deregistered() {
    let cluster = Cluster::start(1).await;
    let dir = tempfile::tempdir().expect("a directory");
    let endpoints = cluster.endpoints();
    let ready = dir.path().join("ready");
    let mut watch = watch(&endpoints).await;
    let script = format!(
        "trap '{} instance list pay --state draining -o name; exit 7' TERM; echo runs; sleep 600 & wait",
        env!("CARGO_BIN_EXE_roster")
    );
    let check = format!("test -e {}", ready.display());
    let options = [
        "run",
        "pay",
        "--port=80",
        "--hostname=h",
        "--drain-for=1s",
        "--ttl=1m",
        "--check-timeout=1m",
        "--check-command",
        &check,
    ];
    let mut run =
        Running::start(&[&options[..], &["--", "sh", "-c", &script]].concat(), &endpoints);
    run.line_with("runs").await;
    assert!(watch.line_with(r#""state":"starting""#).await.contains(r#""ttl":"1m""#));
    std::fs::write(ready, "").expect("it is written");
    watch.line_with("up, was starting").await;
    run.send(Signal::TERM);
    run.line_with("pay/pay-80@h").await;
    assert_eq!(run.code().await, Some(7));
    watch.line_with(r#""reason":"deregistered""#).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_command_runs_without_a_cluster_but_not_with_an_invalid_check() {
    let run = async |check| {
        ended(
            &["run", "pay", "--check", check, "--", "sh", "-c", "echo ran; exit 3"],
            "127.0.0.1:1",
        )
        .await
    };
    let (right, wrong) = tokio::join!(run("tcp://127.0.0.1:1"), run("127.0.0.1:1"));
    assert_eq!((right.code, right.out.as_str()), (Some(3), "ran\n"), "{right:?}");
    assert_eq!((wrong.code, wrong.out.as_str()), (Some(2), ""), "{wrong:?}");
}

#[tokio::test]
async fn conflicting_options_start_nothing() {
    for (line, expected) in [
        ("run pay --check=tcp://127.0.0.1:1 --check-ca-file=ca.pem -- echo ran", "need a --check"),
        ("agent --wait-for-ports --listen=127.0.0.1:1 --metrics-listen=[::]:1", "the same port"),
    ] {
        let end = ended(&Vec::from_iter(line.split(' ')), "127.0.0.1:1").await;
        assert!(end.code == Some(2) && end.error.contains(expected), "{end:?}");
        assert!(end.out.is_empty() && !end.error.contains("agent started"), "{end:?}");
    }
}

#[tokio::test]
async fn an_agent_reloads_its_file_and_keeps_the_old_config_if_the_new_one_is_invalid() {
    let cluster = Cluster::start(1).await;
    let dir = tempfile::tempdir().expect("a directory");
    let endpoints = cluster.endpoints();
    let file = dir.path().join("agent.toml");
    let write = |text: &str| std::fs::write(&file, text).expect("it is written");
    let command = ["agent", "--no-listen", "--hostname=h", "--file", file.to_str().expect("text")];
    let mut watch = watch(&endpoints).await;
    write("service = [{ name = 'pay', id = 'a' }, { name = 'pay', id = 'b' }]");
    let mut agent = Running::start(&command, &endpoints);
    for _ in ["a", "b"] {
        watch.line_with(r#""kind":"instance""#).await;
    }
    let host = out(&["host", "show", "h"], &endpoints).await;
    assert_eq!(host.matches("agent on h").count(), 1, "both instances share one session: {host}");
    assert!(out(&["host", "list"], &endpoints).await.contains("2 up"));
    let drained = out(&["host", "drain", "h", "--wait", "--force"], &endpoints).await;
    assert!(drained.contains("all subscribers have seen the change"), "{drained}");
    out(&["host", "resume", "h"], &endpoints).await;

    write("[[service]]\nname = 'pay'\nprot = 80");
    agent.send(Signal::HUP);
    agent.error_with("agent.toml:3: unknown field `prot`").await;
    assert_eq!(out(&["instance", "list", "-o", "name"], &endpoints).await, "pay/a@h\npay/b@h\n");
    assert_eq!(ended(&command, &endpoints).await.code, Some(2));

    write("service = [{ name = 'pay', id = 'b' }]");
    agent.send(Signal::HUP);
    assert!(watch.line_with(r#""event":"delete""#).await.contains("a@h"));
    assert_eq!(agent.signal(Signal::TERM).await, Some(0));
    watch.line_with("b@h").await;
    cluster.stop().await;
}

#[tokio::test]
async fn the_options_of_xds_and_of_other_datacenters_are_checked() {
    for (options, expected) in [
        ("--xds=0.0.0.0:0", "requires --xds-app"),
        ("--remote=127.0.0.1:1", "must start with the datacenter name"),
        ("--remote=service=127.0.0.1:1", "is reserved in DNS names"),
        (
            "--remote=dc2=127.0.0.1:1 --remote=DC2=127.0.0.1:2",
            "--remote is given more than once for the datacenter dc2",
        ),
        (
            "--remote=dc2=127.0.0.1:1 --remote-token-file=dc3=token",
            "dc3, which is not defined with --remote",
        ),
        ("--remote=dc2=127.0.0.1:1 --remote-token-file=dc2=/missing", "--remote dc2: "),
    ] {
        let arguments =
            Vec::from_iter(["agent", "--no-listen"].into_iter().chain(options.split(' ')));
        let rejected = ended(&arguments, "127.0.0.1:1").await;
        assert!(rejected.code == Some(2) && rejected.error.contains(expected), "{rejected:?}");
    }
}
