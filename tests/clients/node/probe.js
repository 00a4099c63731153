'use strict';
// The etcd3 probe of the kinds suite. tests/kinds/probes.py describes its arguments and output.

const grpc = require('@grpc/grpc-js');
const { Etcd3 } = require('etcd3');

const INTERVAL_MS = 200;
const TIMEOUT_MS = 5000;
const LEASE_SECONDS = 6;
const SUBJECTS = { Range: 'read', Watch: 'watch', LeaseKeepAlive: 'keep-alive' };

const [endpoints, prefix] = process.argv.slice(2);
const client = new Etcd3({ hosts: endpoints.split(','), grpcOptions: { interceptors: [observe] } });
const largest = new Map();

const report = (...fields) => console.log([Date.now(), ...fields].join(' ').replaceAll('\n', ' '));

// Sees every attempt, including those that the library retries.
function observe(options, nextCall) {
  const method = options.method_definition;
  const listener = {
    onReceiveMessage(message, next) {
      if (message?.canceled) {
        report('canceled', message.created, message.compact_revision !== '0', message.cancel_reason);
      }
      observeNumbers('', message);
      next(message);
    },
    onReceiveStatus(status, next) {
      const isOwnCancel = status.details === 'Cancelled on client';
      if (!isOwnCancel && (status.code !== grpc.status.OK || method.responseStream)) {
        report('status', SUBJECTS[method.path.split('/').pop()] ?? 'write', status.code, status.details);
      }
      next(status);
    },
  };
  return new grpc.InterceptingCall(nextCall(options), { start: (metadata, _, next) => next(metadata, listener) });
}

// The library delivers 64-bit numbers as strings.
function observeNumbers(field, value) {
  if (typeof value === 'string' && Math.abs(value) > (largest.get(field) ?? 0)) {
    largest.set(field, Math.abs(value));
    report('number', field, value);
  } else if (value && typeof value === 'object' && !Buffer.isBuffer(value)) {
    for (const [name, child] of Object.entries(value)) observeNumbers(name, child);
  }
}

// Returns the gRPC code and the text. The library keeps a code only in the message, and its own errors have none.
function describe(error) {
  return error.message.match(/^(\d+) [A-Z_]+: (.*)/s)?.slice(1) ?? [grpc.status.UNKNOWN, error.message];
}

async function request(subject, builder) {
  try {
    await builder.options({ deadline: Date.now() + TIMEOUT_MS }).exec();
    report('ok', subject);
  } catch (error) {
    report('failed', subject, ...describe(error));
  }
}

// The library resumes a watch after `disconnected`, and gives it up with `error`.
function watch(name) {
  const builder = client.watch().key(prefix + name);
  // The builder has no method for this field, and sets it by default.
  builder.request.progress_notify = name === 'progress';
  const watcher = builder.watcher();
  watcher.on('data', response => report(response.events.length > 0 ? 'ok' : 'empty', name));
  watcher.once('error', error => {
    report('gave-up', ...describe(error));
    setTimeout(() => watch(name), INTERVAL_MS);
  });
}

function holdLease() {
  let isGranted = false;
  const lease = client.lease(LEASE_SECONDS, { deadline: Date.now() + TIMEOUT_MS });
  lease.on('keepaliveFired', () => (isGranted = true));
  lease.on('keepaliveSucceeded', () => report('ok', 'renewal'));
  lease.once('lost', error => {
    if (isGranted) report('lease-lost');
    else report('failed', 'write', ...describe(error));
    setTimeout(holdLease, INTERVAL_MS);
  });
}

for (const name of ['busy', 'quiet', 'compacted', 'progress']) watch(name);
holdLease();
setInterval(() => {
  request('write', client.put(`${prefix}busy`).value('value'));
  request('read', client.get(`${prefix}busy`));
}, INTERVAL_MS);
