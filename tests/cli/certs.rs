//! `roster cert`, which needs no running node.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::run::{ended, out};

/// Runs `roster cert create` with `dir` as the output directory.
async fn create(dir: &Path, arguments: &[&str]) -> crate::run::Ended {
    let dir = dir.to_str().expect("text");
    ended(&[&["cert", "create", dir], arguments].concat(), "").await
}

fn read(dir: &Path, name: &str) -> String {
    fs::read_to_string(dir.join(name)).expect(name)
}

#[tokio::test]
async fn each_node_gets_a_directory_for_its_certs_setting() {
    let dir = tempfile::tempdir().expect("a directory");
    let certs = dir.path().join("certs");
    let made = create(&certs, &["1=a.example,10.0.0.1", "2=b.example"]).await;
    assert_eq!(made.code, Some(0), "{made:?}");
    assert_eq!(made.out.lines().count(), 3, "the CA and two nodes: {made:?}");
    let ca = read(&certs, "ca.crt");
    for node in ["1", "2"] {
        assert_eq!(read(&certs.join(node), "ca.crt"), ca);
        let key = certs.join(node).join("tls.key");
        let mode = fs::metadata(&key).expect("a key").permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert!(!certs.join(node).join("ca.key").exists(), "nodes must not get the CA's key");
    }
    let mode = fs::metadata(certs.join("ca.key")).expect("a key").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    let output = out(&["cert", "show", certs.to_str().expect("text")], "").await;
    let first = output.lines().find(|line| line.contains("1/tls.crt")).expect("node 1");
    for part in ["node.roster,localhost,127.0.0.1,::1,a.example,10.0.0.1", "CN=Roster CA"] {
        assert!(first.contains(part), "{part} in {output}");
    }
    assert!(!first.contains("b.example") && output.contains("2/tls.crt"), "{output}");
}

#[tokio::test]
async fn more_nodes_get_the_same_ca_and_overwriting_requires_replace() {
    let dir = tempfile::tempdir().expect("a directory");
    let certs = dir.path();
    assert_eq!(create(certs, &["1=a.example"]).await.code, Some(0));
    let ca = read(certs, "ca.crt");
    let first = read(certs, "1/tls.crt");

    let rejected = create(certs, &["2=b.example", "1=c.example"]).await;
    assert_eq!(rejected.code, Some(1), "{rejected:?}");
    assert!(rejected.error.contains("1/ca.crt exists") && rejected.error.contains("--replace"));
    assert!(!certs.join("2").exists(), "all or nothing");

    let added = create(certs, &["2=b.example"]).await;
    assert_eq!((added.code, added.out.lines().count()), (Some(0), 1), "{added:?}");
    assert_eq!([read(certs, "ca.crt"), read(certs, "2/ca.crt")], [&*ca, &*ca]);
    assert_eq!(read(certs, "1/tls.crt"), first);

    let replaced = create(certs, &["1=c.example", "--replace"]).await;
    assert!(replaced.out.contains("replaced certificate"), "{replaced:?}");
    assert_eq!(read(certs, "1/ca.crt"), ca);
    assert_ne!(read(certs, "1/tls.crt"), first);
}

#[tokio::test]
async fn replacing_a_certificate_loses_no_ca_that_the_node_trusted() {
    let dir = tempfile::tempdir().expect("a directory");
    let certs = dir.path();
    assert_eq!(create(certs, &["1=a.example", "2=b.example"]).await.code, Some(0));
    let ca = read(certs, "ca.crt");
    let bundle = format!("another CA\n{ca}");
    fs::write(certs.join("1/ca.crt"), &bundle).expect("it is written");
    fs::write(certs.join("2/ca.crt"), "another CA").expect("it is written");

    let replaced = create(certs, &["1=a.example", "2=c.example", "--replace"]).await;

    assert_eq!(read(certs, "1/ca.crt"), bundle);
    assert_eq!([read(certs, "2/ca.crt"), read(certs, "2/ca.crt.old")], [&ca, "another CA"]);
    assert!(replaced.out.contains("no longer valid for b.example; its previous"), "{replaced:?}");

    for file in ["ca.crt", "ca.key"] {
        fs::remove_file(certs.join(file)).expect("it is removed");
    }
    let without_ca = create(certs, &["1=a.example", "--replace"]).await;
    assert!(without_ca.error.contains("has certificates, but not their CA"), "{without_ca:?}");
}

#[tokio::test]
async fn a_ca_that_cannot_sign_is_rejected() {
    let one = tempfile::tempdir().expect("one");
    let other = tempfile::tempdir().expect("another");
    for dir in [&one, &other] {
        assert_eq!(create(dir.path(), &["1=a.example"]).await.code, Some(0));
    }
    fs::copy(one.path().join("ca.key"), other.path().join("ca.key")).expect("copied");
    let rejected = create(other.path(), &["2=b.example"]).await;
    assert_eq!(rejected.code, Some(1));
    assert!(rejected.error.contains("ca.key does not match any certificate in"), "{rejected:?}");
    fs::remove_file(one.path().join("ca.key")).expect("removed");
    let rejected = create(one.path(), &["2=b.example"]).await;
    assert_eq!(rejected.code, Some(1));
    assert!(rejected.error.contains("cannot read") && rejected.error.contains("ca.key"));
}

#[tokio::test]
async fn a_ca_key_of_another_user_is_rejected() {
    // Only root can change the owner of a file.
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    assert_eq!(create(dir.path(), &["1=a.example"]).await.code, Some(0));
    std::os::unix::fs::chown(dir.path().join("ca.key"), Some(1), None).expect("another owner");
    let rejected = create(dir.path(), &["2=b.example"]).await;
    assert_eq!(rejected.code, Some(1), "{rejected:?}");
    assert!(rejected.error.contains("ca.key belongs to another user"), "{rejected:?}");
    assert!(!dir.path().join("2").exists());
}

#[tokio::test]
async fn errors_name_the_invalid_node_or_file() {
    let dir = tempfile::tempdir().expect("a directory");
    for (node, named) in [
        ("a.example", "expected ID=HOST"),
        ("a=a.example", "not a node id"),
        ("1=a.example:7400", "without a port"),
        ("1=", "not a host name"),
        ("1=*.10.0.0.1", "not a host name"),
    ] {
        let rejected = create(dir.path(), &[node]).await;
        assert_eq!(rejected.code, Some(2), "{rejected:?}");
        assert!(rejected.error.contains(named), "{rejected:?}");
    }
    fs::write(dir.path().join("tls.crt"), "no certificate").expect("written");
    for (from, named) in [
        (dir.path().to_str().expect("text"), "tls.crt: no certificate found"),
        ("nowhere", "not an existing file or a HOST:PORT address"),
    ] {
        let rejected = ended(&["cert", "show", from], "").await;
        assert_eq!((rejected.code, rejected.out.as_str()), (Some(1), ""), "{rejected:?}");
        assert!(rejected.error.contains(named), "{rejected:?}");
    }
}
