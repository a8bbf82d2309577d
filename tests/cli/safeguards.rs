//! Commands keep what the user has not named, and ask before they remove it. Standard input is not a
//! terminal here, so a question ends the command with exit code 2.

use serde_json::{Value, json};

use crate::run::{Cluster, Ended, Running, ended};

/// Runs commands against a real node.
struct Shell(Cluster);

impl Shell {
    async fn start() -> Self {
        Self(Cluster::start(1).await)
    }

    /// Runs a command line, and checks its exit code and that its output contains `text`.
    async fn expect(&self, line: &str, code: i32, text: &str) -> Ended {
        let ended = ended(&Vec::from_iter(line.split(' ')), &self.0.endpoints()).await;
        let has_text = ended.out.contains(text) || ended.error.contains(text);
        assert!(ended.code == Some(code) && has_text, "{line}: {ended:?}");
        ended
    }

    async fn run(&self, line: &str) -> String {
        self.expect(line, 0, "").await.out.trim().into()
    }

    /// Runs a command that shows an object, and returns the values of the given fields.
    async fn fields(&self, line: &str, fields: &[&str]) -> Value {
        let object: Value =
            serde_json::from_str(&self.run(&format!("{line} -o json")).await).expect("JSON");
        fields.iter().map(|field| object[field].clone()).collect()
    }
}

#[tokio::test]
async fn a_drain_that_leaves_too_few_instances_has_its_own_exit_code() {
    let shell = Shell::start().await;
    let run = ["run", "pay", "--port", "80", "--hostname", "web-1", "--ip", "192.0.2.1"];
    let mut instances = Running::start(&["instance", "list", "--watch"], &shell.0.endpoints());
    let _agent = Running::start(&run, &shell.0.endpoints());
    instances.line_with(" up ").await;
    shell.run("instance register cart a --hostname web-1 --persistent").await;
    let rejected = shell.expect("host drain web-1 --wait 1h", 6, "app \"cart\" needs 1").await;
    assert!(rejected.error.contains("app \"pay\"") && rejected.error.contains("--force"));

    shell.run("instance register pay b --persistent").await;
    let preview =
        shell.expect("host drain web-1 --dry-run", 6, "1 instance (cart/a) without").await;
    let rows = preview.out.lines().map(|line| Vec::from_iter(line.split_whitespace()).join(" "));
    let rows = Vec::from_iter(rows.skip(1).take(2));
    assert_eq!(rows, ["cart 1 0 1 no, too few instances", "pay 1 1 1 yes"]);
    assert_eq!(shell.fields("host show web-1", &["state"]).await, json!(["up"]));
    shell.expect("host drain web-1 --force", 0, "app cart has 0 healthy instances left").await;

    shell.run("app put pay --min-available 1").await;
    shell.expect("instance maintenance pay b --wait 100ms", 6, "Wait until more").await;
    shell.run("host resume web-1 --wait").await;
    shell.run("instance drain pay b --dry-run").await;
    shell.run("instance drain pay b").await;
    shell.0.stop().await;
}

#[tokio::test]
async fn a_drain_asks_before_it_replaces_what_another_operator_has_set() {
    let shell = Shell::start().await;
    let run = ["run", "pay", "--port", "80", "--hostname", "web-1"];
    let mut instances = Running::start(&["instance", "list", "--watch"], &shell.0.endpoints());
    let _agent = Running::start(&run, &shell.0.endpoints());
    instances.line_with(" up ").await;
    shell.run("host drain web-1 --force --reason bad-memory").await;
    shell.run("host drain web-1 --reason bad-memory").await;
    shell.expect("host drain web-1", 0, ": bad-memory").await;
    shell.expect("host resume web-1 --reason kernel", 4, ": bad-memory").await;
    shell.expect("host drain web-1 --reason kernel", 2, "(bad-memory)").await;
    shell.run("host drain web-1 --reason kernel --yes").await;
    shell.run("host resume web-1 --reason kernel").await;

    shell.run("instance register db a --persistent").await;
    shell.run("instance maintenance db a --reason bad-disk").await;
    shell.run("instance maintenance db a").await;
    shell.expect("instance maintenance db a --reason backup", 2, "(bad-disk)").await;
    shell.expect("instance maintenance db a --expires 1h", 2, "(bad-disk)").await;
    shell.expect("instance drain db a", 2, "replace the maintenance of db/a").await;
    shell.run("instance drain db a --yes").await;
    shell.expect("instance drain db a --expires 1h", 2, "replace the drain of db/a").await;
    shell.run("instance maintenance db a --reason backup").await;
    shell.0.stop().await;
}

#[tokio::test]
async fn app_put_changes_only_the_options_that_are_given() {
    let shell = Shell::start().await;
    let policy = async || shell.fields("app show pay", &["min_available", "ttl", "metrics"]).await;
    shell.run("app put pay --min-available 2 --metrics").await;
    shell.run("app put pay --ttl 30s").await;
    assert_eq!(policy().await, json!([2, "30s", true]));
    shell.run("app put pay --reset metrics,ttl").await;
    assert_eq!(policy().await, json!([2, null, false]));
    shell.expect("app put pay --ttl 5s --if-revision 1", 4, "does not match").await;
    shell.run("app put pay --replace --ttl 5s").await;
    assert_eq!(policy().await, json!([null, "5s", false]));
    shell.0.stop().await;
}

#[tokio::test]
async fn app_split_and_app_put_keep_each_others_settings() {
    let shell = Shell::start().await;
    let policy = async || shell.fields("app show pay", &["split", "retries", "call_timeout"]).await;
    shell.expect("app split pay v1=100", 3, "pay").await;
    shell.run("app put pay --retries 2").await;
    shell.run("instance register pay a --ip 192.0.2.1 --version v1 --persistent").await;
    shell.expect("app split pay v1=90 v2=10", 0, r#"version "v2" has no instance"#).await;
    shell.run("app put pay --call-timeout 3s").await;
    shell.expect("app split pay v2=10", 2, "must add up to 100").await;
    shell.expect("app split pay v1=90,v2=10", 2, "by spaces").await;
    shell.expect("app split pay v1=50 v1=100", 2, "twice").await;
    assert_eq!(policy().await, json!([{"v1": 90, "v2": 10}, 2, "3s"]));
    let table = shell.run("app split pay --no-headers").await;
    assert_eq!(Vec::from_iter(table.split_whitespace()).join(" "), "v1 90% 1 100% v2 10% 0 0%");
    shell.run("app split pay --clear").await;
    assert_eq!(policy().await, json!([null, 2, "3s"]));
    shell.0.stop().await;
}

#[tokio::test]
async fn a_persistent_instance_keeps_what_a_new_registration_does_not_give() {
    let shell = Shell::start().await;
    let fields = ["ip", "port", "metadata", "persistent"];
    let instance = async || shell.fields("instance show db main", &fields).await;
    shell
        .run("instance register db main --ip 192.0.2.1 --port 5432 --metadata a=1 --persistent")
        .await;
    shell.expect("instance register db main --ip 192.0.2.2 --metadata b=2", 0, "updated").await;
    assert_eq!(instance().await, json!(["192.0.2.2", 5432, {"a": "1", "b": "2"}, true]));
    for option in ["--replace", "--takeover"] {
        shell.run(&format!("instance register db main --port 1 {option}")).await;
        assert_eq!(instance().await, json!(["", 1, {}, true]));
    }
    shell.expect("instance register db main --ttl 1h", 4, "is persistent").await;
    shell.expect("instance register db main --keep-alive", 4, "is persistent").await;
    shell.run("instance register db main --ttl 1h --takeover").await;
    shell.expect("instance register db main --persistent", 4, "has a TTL").await;
    shell.0.stop().await;
}

#[tokio::test]
async fn a_shard_set_keeps_its_options_and_asks_before_it_loses_shards() {
    let shell = Shell::start().await;
    shell.run("instance register workers a --ttl 1h").await;
    let create = "shards create orders --workers workers --shards";
    shell.run(&format!("{create} 4 --copies 2 --shards-per-worker 2 --max 9")).await;
    shell.run(&format!("{create} 6")).await;
    shell.run("shards create orders --workers workers").await;
    shell.expect("shards create other --workers workers", 2, "--shards or --apps").await;
    let kept = shell.fields("shards show orders", &["copies", "scaling"]).await;
    assert_eq!([&kept[0], &kept[1]["max"]], [2, 9]);
    shell.expect(&format!("{create} 4"), 2, "delete 2 shards (4, 5)").await;
    shell.run(&format!("{create} 4 --replace --yes")).await;
    assert_eq!(shell.fields("shards show orders", &["copies", "scaling"]).await, json!([1, null]));

    let mut shards = Running::start(&["shards", "list", "orders", "-w"], &shell.0.endpoints());
    shards.line_with(" a ").await;
    shell.run("app put others").await;
    shell.expect("shards create orders --workers others --shards 4", 2, "workers of workers").await;
    shell.expect("shards delete orders", 2, "from workers").await;
    shell.run("shards delete orders --yes").await;
    shell.0.stop().await;
}

#[tokio::test]
async fn commands_name_what_else_they_would_remove_and_ask_first() {
    let shell = Shell::start().await;
    let id = shell.run("session create --ttl 1h -o name").await;
    let (number, _secret) = id.split_once('.').expect("a full id");
    shell.run(&format!("instance register pay a --session {id}")).await;
    for owner in ["one", "other"] {
        shell.run(&format!("lock acquire db --session {id} --shared --owner {owner}")).await;
    }
    shell.expect("lock break db", 2, "from all 2 holders").await;
    shell.expect(&format!("session destroy {number}"), 2, "1 instance (pay/a), 2 lock").await;

    shell.run("instance maintenance pay a").await;
    shell.run("ring create pay").await;
    shell.expect("app delete pay", 4, "--cascade").await;
    shell.expect("app delete pay --cascade", 2, "with 1 instance, its hash ring").await;
    shell.run(&format!("session destroy {id}")).await;
    shell.expect("app delete pay", 2, "its hash ring, 1 maintenance override (a)").await;
    shell.run("app delete pay --yes").await;

    shell.run("cluster evictions suspend --reason cabling").await;
    shell.expect("cluster evictions allow", 2, "cabling").await;
    shell.run("cluster evictions allow --yes").await;
    shell.0.stop().await;
}

#[tokio::test]
async fn prune_removes_only_the_old_maintenance_of_instances_that_are_gone() {
    let shell = Shell::start().await;
    for id in ["gone", "here"] {
        shell.run(&format!("instance register pay {id} --persistent")).await;
        shell.run(&format!("instance maintenance pay {id} --force")).await;
    }
    shell.run("instance deregister pay gone").await;
    shell.expect("prune --yes", 0, "1 more are too recent").await;
    assert_eq!(shell.run("prune --older-than 0s --dry-run -o name").await, "pay/gone");
    shell.expect("prune --older-than 0s", 2, "--yes").await;
    shell.expect("prune --older-than 0s --yes", 0, "removed 1 override").await;

    shell.run("instance register pay gone --persistent").await;
    for (id, state) in [("gone", "up"), ("here", "maintenance")] {
        let fields = shell.fields(&format!("instance show pay {id}"), &["state"]).await;
        assert_eq!(fields, json!([state]));
    }
}
