'use strict';
// Uses all parts of etcd3 against the members in ENDPOINTS.

const assert = require('node:assert/strict');
const { once } = require('node:events');
const etcd3 = require('etcd3');
const { startProxy } = require('../proxy.js');

const HOSTS = process.env.ENDPOINTS.split(',');
const MILLISECONDS_MAX = 20_000;

const connect = options => new etcd3.Etcd3({ hosts: HOSTS, ...options });

/** What the next event of this name says. */
const next = (emitter, name) => once(emitter, name, { signal: AbortSignal.timeout(MILLISECONDS_MAX) }).then(([said]) => said);

async function putAndGet(client) {
  const { header } = await client.put('key').value('one');
  const previous = await client.put('key').value('two').getPrevious();
  assert.equal(previous.value.toString(), 'one');
  assert.equal(await client.get('key'), 'two');
  assert.equal(await client.get('key').revision(header.revision).string(), 'one');
  assert.equal(await client.get('key').exists(), true);
  assert.equal(await client.get('missing'), null);
  await client.put('key').value(42);
  assert.equal(await client.get('key').number(), 42);
  await client.put('key').value('{"a":[1]}');
  assert.deepEqual(await client.get('key').json(), { a: [1] });
  await client.put('key').value(Buffer.from([0, 255]));
  await client.put('key').touch();
  assert.deepEqual(await client.get('key').buffer(), Buffer.from([0, 255]));
  assert.equal((await client.get('key').exec()).kvs[0].version, '6');
  assert.equal((await client.delete().key('key')).deleted, '1');
  assert.equal(await client.get('key').exists(), false);
}

async function ranges(client) {
  await Promise.all(['a3', 'b1', 'c2'].map(([key, value]) => client.put(`range/${key}`).value(value)));
  const all = () => client.getAll().prefix('range/');
  assert.deepEqual(await all().strings(), { 'range/a': '3', 'range/b': '1', 'range/c': '2' });
  assert.deepEqual(await all().numbers(), { 'range/a': 3, 'range/b': 1, 'range/c': 2 });
  assert.deepEqual(await all().sort('Key', 'Descend').keys(), ['range/c', 'range/b', 'range/a']);
  assert.deepEqual(await all().sort('Value', 'Ascend').limit(2).keys(), ['range/b', 'range/c']);
  assert.equal(await all().count(), 3);
  assert.deepEqual(await client.getAll().inRange({ start: 'range/a', end: 'range/c' }).keys(), ['range/a', 'range/b']);
  const deleted = await client.delete().prefix('range/').getPrevious();
  assert.deepEqual(deleted.map(row => row.value.toString()), ['3', '1', '2']);
}

async function transactions(client) {
  const create = () => client.if('txn', 'Create', '==', 0)
    .then(client.put('txn').value('one')).else(client.get('txn')).commit();
  assert.equal((await create()).succeeded, true);
  const second = await create();
  assert.equal(second.succeeded, false);
  assert.equal(second.responses[0].response_range.kvs[0].value.toString(), 'one');
  const replaced = await client.if('txn', 'Value', '==', 'one').and('txn', 'Version', '<', 2)
    .then(client.put('txn').value('two'), client.delete().key('other')).commit();
  assert.equal(replaced.succeeded, true);
  assert.equal(await client.get('txn'), 'two');
}

async function namespaces(client) {
  const within = client.namespace('space/');
  await within.put('key').value('value');
  assert.equal(await client.get('space/key'), 'value');
  assert.deepEqual(await within.getAll().keys(), ['key']);
  assert.equal((await within.delete().all()).deleted, '1');
}

async function leases(client) {
  const ID = await client.lease(60, { autoKeepAlive: false }).grant();
  assert.equal((await client.leaseClient.leaseTimeToLive({ ID, keys: true })).grantedTTL, '60');
  await client.leaseClient.leaseRevoke({ ID });

  const lease = client.lease(60);
  await lease.put('leased').value('value');
  assert.equal((await lease.keepaliveOnce()).TTL, '60');
  await lease.revoke();
  assert.equal(await client.get('leased'), null);
  assert.equal(lease.revoked(), true);
}

/** Of two equal leases, the one that is kept outlives the other. */
async function leasesEnd(client) {
  const [kept, left] = [client.lease(5), client.lease(5, { autoKeepAlive: false })];
  await kept.put('kept').value('value');
  const { header } = await left.put('left').value('value');
  const watcher = client.watch().key('left').startRevision(header.revision).watcher();
  assert.equal((await next(watcher, 'delete')).key.toString(), 'left');
  assert.equal(await client.get('kept'), 'value');
  await watcher.cancel();

  const lost = next(kept, 'lost');
  await client.leaseClient.leaseRevoke({ ID: await kept.grant() });
  assert.ok(await lost instanceof etcd3.EtcdLeaseInvalidError);
}

async function watches(client) {
  const { header } = await client.put('watch/a').value('one');
  const watcher = client.watch().prefix('watch/').startRevision(header.revision).withPreviousKV().watcher();
  const seen = [];
  watcher.on('put', (row, previous) => seen.push(`put ${row.value}, was ${previous?.value}`));
  watcher.on('delete', (row, previous) => seen.push(`delete ${row.key}, was ${previous.value}`));
  await next(watcher, 'put');
  await client.put('watch/a').value('two');
  const deleted = next(watcher, 'delete');
  await client.delete().key('watch/a');
  await deleted;
  assert.deepEqual(seen, ['put one, was undefined', 'put two, was one', 'delete watch/a, was two']);
  await watcher.cancel();

  const deletes = await client.watch().key('watch/b').only('delete').create();
  const first = next(deletes, 'data');
  await client.put('watch/b').value('not shown');
  await client.delete().key('watch/b');
  assert.deepEqual((await first).events.map(event => event.type), ['Delete']);
  await deletes.cancel();
}

async function watchesResume(client) {
  const way = await startProxy(() => HOSTS[0]);
  const far = connect({ hosts: way.url });
  const watcher = await far.watch().key('resumed').create();
  const seen = [];
  watcher.on('put', row => seen.push(row.value.toString()));
  for (const value of ['one', 'two', 'three']) {
    const shown = next(watcher, 'put');
    await client.put('resumed').value(value);
    await shown;
    const disconnected = next(watcher, 'disconnected');
    way.cut();
    await disconnected;
  }
  const last = next(watcher, 'put');
  await client.put('resumed').value('four');
  await last;
  assert.deepEqual(seen, ['one', 'two', 'three', 'four']);
  await watcher.cancel();
  far.close();
  way.close();
}

async function locks(client) {
  const first = await client.lock('lock').ttl(10).acquire();
  await assert.rejects(client.lock('lock').acquire(), etcd3.EtcdLockFailedError);
  assert.equal((await client.get('lock').exec()).kvs[0].lease, await first.leaseId());
  await first.release();
  assert.equal(await client.lock('lock').do(() => client.get('lock').exists()), true);
  assert.equal(await client.get('lock').exists(), false);
}

async function elections(client) {
  const election = client.election('election', 10);
  assert.equal(await election.leader(), undefined);
  const observer = await election.observe();
  const changes = [];
  observer.on('change', value => changes.push(value));
  const change = () => next(observer, 'change');

  let changed = change();
  const first = await election.campaign('first').wait();
  assert.equal(await changed, 'first');
  changed = change();
  await first.proclaim('still first');
  assert.equal(await changed, 'still first');
  const second = election.campaign('second');
  await second.getCampaignKey();
  assert.equal(await election.leader(), 'still first');
  const elected = second.wait();
  changed = change();
  await first.resign();
  await elected;
  assert.equal(await changed, 'second');
  await observer.cancel();
  await second.resign();
  assert.deepEqual(changes, ['first', 'still first', 'second']);
}

/** Transfers between two accounts, by many at once, lose and make no money. */
async function softwareTransactions(everywhere) {
  // One member: each read but the first takes what a member has, and another one may be behind.
  const client = connect({ hosts: HOSTS[0] });
  // Both at one revision: no key that a transaction writes may be newer than the oldest that it has read.
  await client.stm().transact(async stm => {
    await stm.put('account/a').value(100);
    await stm.put('account/b').value(0);
  });
  const transfer = () => client.stm({ retries: 100 }).transact(async stm => {
    const [from, to] = [await stm.get('account/a').number(), await stm.get('account/b').number()];
    await stm.put('account/a').value(from - 1);
    await stm.put('account/b').value(to + 1);
  });
  await Promise.all(Array.from({ length: 10 }, transfer));
  assert.deepEqual(await client.getAll().prefix('account/').numbers(), { 'account/a': 90, 'account/b': 10 });
  client.close();
  assert.equal(await everywhere.get('account/b').number(), 10);
}

async function maintenance(client) {
  const { members } = await client.cluster.memberList({});
  assert.deepEqual(members.flatMap(member => member.clientURLs).sort(), [...HOSTS].sort());
  const statuses = await Promise.all(HOSTS.map(async hosts => {
    const member = connect({ hosts });
    await member.maintenance.defragment();
    const status = await member.maintenance.status();
    member.close();
    return status;
  }));
  assert.deepEqual(statuses.map(status => status.header.member_id).sort(), members.map(member => member.ID).sort());
  assert.equal(new Set(statuses.map(status => status.leader)).size, 1);
  assert.ok(statuses.every(status => /^3\.\d+\.\d+$/.test(status.version) && Number(status.dbSize) > 0));
  assert.deepEqual((await client.maintenance.alarm({ action: 'Get' })).alarms, []);

  await client.put('saved').value('a value that the snapshot contains');
  const stream = await client.maintenance.snapshot();
  const parts = [];
  stream.on('data', part => parts.push(part.blob));
  await next(stream, 'end');
  assert.ok(Buffer.concat(parts).includes('a value that the snapshot contains'));
}

/** Setting a password ends its streams on Dipper. etcd3 logs in again at its next request, and then resumes the watches. */
async function watchesOutlastPassword(asAnna, asRoot) {
  const watchers = [await asAnna.watch().key('open/b').create(), await asAnna.watch().prefix('open/').create()];
  const seen = Promise.all(watchers.map(watcher => next(watcher, 'put')));
  const refused = process.env.SERVER === 'etcd' || next(watchers[0], 'disconnected').then(() => next(watchers[0], 'disconnected'));
  await asRoot.user('anna').setPassword('right');
  await asRoot.put('open/b').value('meanwhile');
  await refused;
  assert.equal(await asAnna.get('open/b'), 'meanwhile');
  assert.deepEqual((await seen).map(row => row.value.toString()), ['meanwhile', 'meanwhile']);
  for (const watcher of watchers) {
    await watcher.cancel();
  }
}

async function users(client) {
  const root = await client.role('root').create();
  await client.user('root').create('secret').then(user => user.addRole(root));
  const reader = await client.role('reader').create();
  const open = { permission: 'Read', range: client.range({ prefix: 'open/' }) };
  await reader.grant(open);
  assert.deepEqual(await reader.permissions(), [open]);
  const anna = await client.user('anna').create('wrong');
  await anna.setPassword('right');
  await anna.addRole('reader');
  assert.deepEqual((await anna.roles()).map(role => role.name), ['reader']);
  await client.put('open/a').value('value');
  await client.auth.authEnable();

  const login = (username, password) => connect({ auth: { username, password } });
  await assert.rejects(client.get('open/a').exec(), /user name is empty/);
  const stranger = login('anna', 'wrong');
  await assert.rejects(stranger.get('open/a').exec(), etcd3.EtcdAuthenticationFailedError);
  const [asAnna, asRoot] = [login('anna', 'right'), login('root', 'secret')];
  assert.equal(await asAnna.get('open/a'), 'value');
  await assert.rejects(asAnna.put('open/a').value('other').exec(), etcd3.EtcdPermissionDeniedError);
  await assert.rejects(asAnna.get('closed').exec(), etcd3.EtcdPermissionDeniedError);
  await watchesOutlastPassword(asAnna, asRoot);
  await asRoot.role('reader').revoke(open);
  await assert.rejects(asAnna.get('open/a').exec(), etcd3.EtcdPermissionDeniedError);
  await asRoot.auth.authDisable();
  [stranger, asAnna, asRoot].forEach(each => each.close());

  await anna.removeRole('reader');
  for (const each of [...await client.getUsers(), ...await client.getRoles()]) {
    await each.delete();
  }
  assert.deepEqual([await client.getUsers(), await client.getRoles()], [[], []]);
  await client.put('open/a').value('anybody');
}

const PARTS = {
  'keys': putAndGet, ranges, transactions, namespaces, leases, 'leases end': leasesEnd, watches,
  'watches resume': watchesResume, locks, elections, 'software transactions': softwareTransactions, maintenance, users,
};

async function main() {
  for (const [name, part] of Object.entries(PARTS)) {
    const client = connect();
    await part(client);
    client.close();
    console.log('ok', name);
  }
}

main().catch(error => {
  console.error(error);
  process.exit(1);
});
