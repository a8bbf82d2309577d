#!/usr/bin/env bash
# hickory-proto: a response that fits the size limit is truncated.
#
# Expected: with `BinEncoder::set_max_size(n)`, a message of at most n bytes is written whole.
# Happens: the encoder writes a record's name in full before it compresses it, and gives up if that
# does not fit. The last record is dropped and the response is marked as truncated, so resolvers
# retry over TCP, and resolvers without TCP miss an instance.
#
# Seen with hickory-proto 0.26.4 on 2026-12-29:
#   no limit: 510 bytes, 29 records, truncated: false
#   limit 512: 494 bytes, 28 records, truncated: true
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
use hickory_proto::serialize::binary::{BinEncodable, BinEncoder};

fn encode(label: &str, limit: u16) -> (usize, usize) {
    let name = Name::from_ascii("payments.service.example.org.").unwrap();
    let mut answer = Message::response(1, OpCode::Query);
    answer.queries.push(Query::query(name.clone(), RecordType::A));
    let record = |n| Record::from_rdata(name.clone(), 0, Ipv4Addr::new(127, 0, 0, n).into());
    answer.answers.extend((1..=29).map(record));
    let mut bytes = Vec::new();
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(limit);
    answer.emit(&mut encoder).unwrap();
    let read = Message::from_vec(&bytes).unwrap();
    let (size, records) = (bytes.len(), read.answers.len());
    println!("{label}: {size} bytes, {records} records, truncated: {}", read.metadata.truncation);
    (size, records)
}

fn main() {
    let (whole, limited) = (encode("no limit", u16::MAX), encode("limit 512", 512));
    assert!(whole.0 <= 512 && limited.1 < whole.1, "the behaviour has changed");
}
RUST
cargo run --quiet
