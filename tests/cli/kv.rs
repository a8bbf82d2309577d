//! `roster kv`, against a real cluster.

use std::fs;

use serde_json::{Value, json};

use crate::run::{Cluster, Running, ended, out, roster};

#[tokio::test]
async fn keys_are_written_watched_and_deleted() {
    let cluster = Cluster::start(1).await;
    let endpoints = cluster.endpoints();
    let kv = async |line: &str| {
        ended(&Vec::from_iter(["kv"].into_iter().chain(line.split(' '))), &endpoints).await
    };
    let mut list = Running::start(&["kv", "list", "pay/", "--watch"], &endpoints);
    list.line_with("KEY").await;
    assert_eq!(kv("put pay/retries -1 --create-only").await.code, Some(0));
    list.line_with("pay/retries").await;
    assert_eq!(kv("put pay/retries 2 --create-only").await.code, Some(4));
    assert_eq!(kv("put pay/retries 2 --if-revision 1").await.code, Some(4));
    assert_eq!(kv("get pay/retries").await.out, "-1");

    kv("put pay/retries -").await;
    assert_eq!(kv("get pay/retries").await.out, "", "standard input is empty");

    let unconfirmed = kv("delete --prefix pay/").await;
    assert!(unconfirmed.error.contains("delete 1 key (pay/retries)"), "{unconfirmed:?}");
    assert!(kv("delete --prefix pay/ --yes").await.out.starts_with("deleted 1 key"));
    list.line_with("deleted").await;
    assert_eq!(kv("get pay/retries").await.code, Some(3));
}

#[tokio::test]
async fn an_export_of_consul_is_imported_and_exported_unchanged() {
    let cluster = Cluster::start(1).await;
    let endpoints = cluster.endpoints();
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("keys.json");
    let import = async |keys: &Value| {
        fs::write(&file, keys.to_string()).expect("written");
        ended(&["kv", "import", &file.display().to_string()], &endpoints).await
    };
    let keys = json!([
        {"key": "a/", "flags": 0, "value": ""},
        {"key": "a/../b c?", "flags": u64::MAX, "value": "AP8K"},
    ]);
    let bad = import(&json!([keys[0], {"key": "", "value": ""}])).await;
    assert_eq!(bad.code, Some(2), "{bad:?}");
    assert_eq!(out(&["kv", "export"], &endpoints).await, "[]\n");

    assert_eq!(import(&keys).await.out, "imported 2 keys\n");
    let exported: Value =
        serde_json::from_str(&out(&["kv", "export"], &endpoints).await).expect("JSON");
    assert_eq!(exported, keys);
    let value = roster(&["kv", "get", "a/../b c?"], &endpoints).output().await.expect("it runs");
    assert_eq!(value.stdout, [0, 255, 10]);
}
