#!/usr/bin/env bash
# hickory-proto: name compression stops after 120 names of a message.
#
# Expected: every answer record has the same name as the question, so the name is a two-byte pointer
# and an A record takes 16 bytes. A server can then compute how many records fit.
# Happens: from the 120th record on, the name is written in full. With `pay.service.example`, a
# record then takes 35 bytes, and a TCP response holds less than half of the addresses it could.
#
# Seen with hickory-proto 0.26.4 on 2026-12-29:
#   record 119 takes 16 bytes
#   record 120 takes 35 bytes
set -euo pipefail

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"

cargo init --quiet --vcs none --name finding
cargo add --quiet hickory-proto@=0.26.4 --no-default-features --features std
cargo add --quiet idna_adapter@=1.0.0
cat > src/main.rs <<'RUST'
use std::net::Ipv4Addr;

use hickory_proto::op::{Message, OpCode, Query};
use hickory_proto::rr::{Name, Record, RecordType};

fn bytes_with(records: u32) -> usize {
    let name = Name::from_ascii("pay.service.example.").unwrap();
    let mut answer = Message::response(1, OpCode::Query);
    answer.queries.push(Query::query(name.clone(), RecordType::A));
    let record = |n| Record::from_rdata(name.clone(), 0, Ipv4Addr::from_bits(0x7f00_0000 + n).into());
    answer.answers.extend((1..=records).map(record));
    answer.to_vec().unwrap().len()
}

fn main() {
    let sizes = [119, 120].map(|n| (n, bytes_with(n) - bytes_with(n - 1)));
    for (n, size) in sizes {
        println!("record {n} takes {size} bytes");
    }
    assert_eq!(sizes, [(119, 16), (120, 35)], "the behaviour has changed");
}
RUST
cargo run --quiet
