// Increments a random key every 20 ms, without a Roster library. Each call names its shard in a header. Through xDS, the
// agent tells gRPC which worker owns that shard, and to retry a rejection.

import { randomInt } from 'node:crypto';
import grpc from '@grpc/grpc-js';
import xds from '@grpc/grpc-js-xds';
import protoLoader from '@grpc/proto-loader';
import { xxh64 } from '@node-rs/xxhash';

// The set was created with this number of shards, which never changes.
const SHARDS = 16n;

xds.register();
const definition = protoLoader.loadSync(`${import.meta.dirname}/../counter.proto`, { longs: String });
const { Counter } = grpc.loadPackageDefinition(definition).counter;
const counter = new Counter('xds:///counter.shards.roster', grpc.credentials.createInsecure());

function increment(key) {
  // With waitForReady, a call waits while its shard has no owner.
  const metadata = new grpc.Metadata({ waitForReady: true });
  metadata.set('roster-shard', String((xxh64(key) * SHARDS) >> 64n));
  const { promise, resolve } = Promise.withResolvers();
  counter.increment({ value: key }, metadata, { deadline: Date.now() + 30_000 }, (error, count) => {
    resolve(error ? `failed ${key} ${error.message}` : `ok ${key} ${count.value}`);
  });
  return promise;
}

const calls = new Set();
const timer = setInterval(async () => {
  const call = increment(`key-${randomInt(200)}`);
  calls.add(call);
  console.log(await call);
  calls.delete(call);
}, 20);

for (const signal of ['SIGTERM', 'SIGINT']) {
  process.once(signal, async () => {
    clearInterval(timer);
    await Promise.all(calls);
    process.stdout.write('', () => process.exit());
  });
}
