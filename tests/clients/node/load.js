'use strict';
// The etcd3 load of the availability test. tests/availability/loads.py describes its arguments and output.

const { Etcd3 } = require('etcd3');

const INTERVAL_MS = 50;
const TIMEOUT_MS = 5000;
const LEASE_SECONDS = 10;

const [endpoints, prefix] = process.argv.slice(2);
const client = new Etcd3({ hosts: endpoints.split(',') });
let acknowledged = null;

const report = (...fields) => console.log([Date.now(), ...fields].join(' ').replaceAll('\n', ' '));

async function request(number) {
  const sent = Date.now();
  const options = { deadline: sent + TIMEOUT_MS };
  const isGet = acknowledged !== null && number % 2 === 1;
  const key = isGet ? acknowledged : prefix + number;
  try {
    if (isGet) {
      const value = await client.get(key).options(options).string();
      report('get', number, sent, value === key ? '' : 'stale read');
    } else {
      await client.put(key).value(key).options(options).exec();
      acknowledged = key;
      report('put', number, sent);
    }
  } catch (error) {
    // Without its timings, each timeout has the same text.
    report(isGet ? 'get' : 'put', number, sent, String(error).replace(/ after [\d.]+s,.*/, ''));
  }
}

// The library resumes a watch after `disconnected`, and gives it up with `error`.
function watch(revision) {
  let next = revision;
  const watcher = client.watch().prefix(prefix).startRevision(revision).watcher();
  watcher.on('put', kv => {
    report('event', kv.key);
    next = Number(kv.mod_revision) + 1;
  });
  watcher.once('error', error => {
    report('watch-broken', error);
    setTimeout(() => watch(next), INTERVAL_MS);
  });
}

function holdLease() {
  let id = null;
  const lease = client.lease(LEASE_SECONDS);
  lease.on('keepaliveSucceeded', response => {
    id = response.ID;
    report('renewed', id);
  });
  lease.once('lost', error => {
    // A failed grant is also reported as a loss.
    if (id !== null) report('lease-lost', id, error);
    setTimeout(holdLease, INTERVAL_MS);
  });
}

watch(1);
holdLease();
let requests = 0;
setInterval(() => request(requests++), INTERVAL_MS);
