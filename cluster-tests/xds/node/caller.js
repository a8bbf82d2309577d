// Like ../caller.py.

const grpc = require('@grpc/grpc-js');
require('@grpc/grpc-js-xds').register();

const client = new grpc.Client(process.argv[2], grpc.credentials.createInsecure());
const same = (bytes) => bytes;

function call() {
  for (let held = 0; held < Number(process.argv[3]); held++) {
    client.makeUnaryRequest('/pay.Pay/Hold', same, same, Buffer.alloc(0), () => {});
  }
  client.makeUnaryRequest('/pay.Pay/Who', same, same, Buffer.alloc(0), (error, response) => {
    console.log(error ? `failed ${JSON.stringify(error.message)}` : `ok ${response.subarray(2)}`);
    setTimeout(call, 10);
  });
}

const keys = process.argv.slice(4);

function increment(number) {
  const [shard, key] = keys[number % keys.length].split(':');
  const metadata = new grpc.Metadata({ waitForReady: process.env.WAIT_FOR_READY !== 'false' });
  metadata.set('roster-shard', shard);
  const request = Buffer.from(`\n${String.fromCharCode(key.length)}${key}`);
  client.makeUnaryRequest('/counter.Counter/Increment', same, same, request, metadata, (error, response) => {
    const count = response?.subarray(1).reduceRight((varint, byte) => varint * 128 + (byte & 127), 0);
    console.log(error ? `failed ${JSON.stringify(error.message)}` : `ok ${key} ${count}`);
    setTimeout(increment, 10, number + 1);
  });
}

if (keys.length > 0) increment(0);
else call();
