//! The cluster of a run.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, PKCS_ED25519};
use simulator::clocks::set_drift;

use super::{any, one_in};
use crate::cluster::Plan;

/// The most that a monotonic clock may gain or lose, in parts per million (ARCHITECTURE.md).
pub const DRIFT_PPM_MAX: i64 = 1_000;

#[derive(Debug)]
pub struct Setup {
    /// The number of nodes that create the cluster. The others join it.
    pub first_nodes: u64,
    pub voters: u64,
    pub standbys: u64,
    /// True if the clients have a token, and the nodes use TLS among themselves.
    pub is_secured: bool,
    pub election_timeout: Duration,
    settings: Vec<(&'static str, &'static str)>,
}

impl Setup {
    /// Also lets the clocks of all hosts but the fuzzer's drift.
    pub fn draw() -> Self {
        for host in 1..=u8::MAX {
            set_drift(host.into(), any([-DRIFT_PPM_MAX, 0, DRIFT_PPM_MAX]));
        }
        let voters = any([3, 3, 5]);
        let setup = Self {
            first_nodes: any([1, voters]),
            voters,
            standbys: any([0, 0, 1]),
            is_secured: one_in(5),
            election_timeout: Duration::from_millis(any([150, 250, 250, 500])),
            settings: vec![
                ("--lease-reads", any(["true", "true", "false"])),
                ("--request-timeout", any(["2s", "5s"])),
                ("--replace-voter-after", any(["2s", "10m"])),
                ("--snapshot-every", any(["30", "200", "100000", "100000"])),
                ("--watch-cache-size", any(["64", "65536"])),
                ("--history-mib", any(["0", "512", "512"])),
                // No lease of a holder is longer.
                ("--restore-grace", "3s"),
            ],
        };
        if setup.is_secured {
            write_certificates(&certificates());
        }
        setup
    }

    pub fn plan(&self, nodes: u64) -> Plan {
        let election_timeout = humantime::format_duration(self.election_timeout);
        let mut plan = Plan::new("").nodes(nodes).set("--election-timeout", election_timeout);
        if self.is_secured {
            plan = plan.set("--certs", certificates().display());
            // The operator calls without a token.
            plan = plan.set("--allow-unauthenticated", true);
        }
        self.settings.iter().fold(plan, |plan, (flag, value)| plan.set(flag, value))
    }

    /// The file from which the clients read their token.
    pub fn token_file(&self) -> Option<PathBuf> {
        self.is_secured.then(|| simulator::folder().join("token"))
    }
}

fn certificates() -> PathBuf {
    simulator::folder().join("certs")
}

/// Writes one certificate for all nodes, which is valid whatever their clocks say.
fn write_certificates(folder: &Path) {
    let new_key = || KeyPair::generate_for(&PKCS_ED25519).expect("a key");
    let (ca_key, key, mut ca) = (new_key(), new_key(), CertificateParams::default());
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca_pem = ca.self_signed(&ca_key).expect("it is signed").pem();
    let node = CertificateParams::new(["node.roster".to_owned()]).expect("a name");
    let pem = node.signed_by(&key, &Issuer::new(ca, ca_key)).expect("it is signed").pem();
    fs::create_dir(folder).expect("a folder");
    for (name, text) in [("ca.crt", ca_pem), ("tls.crt", pem), ("tls.key", key.serialize_pem())] {
        fs::write(folder.join(name), text).expect("it is written");
        fs::set_permissions(folder.join(name), PermissionsExt::from_mode(0o600)).expect("its own");
    }
}
