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
call();
