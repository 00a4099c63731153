"use strict";
// Kubernetes objects. The fixtures are those of dipperctl's decoder, whose tests compare the texts with kubectl's output.

const assert = require("node:assert/strict");
const fs = require("node:fs");
const path = require("node:path");
const zlib = require("node:zlib");

/** @type {(name: string) => {key: string, stored: string, decoded?: string, reason?: string, kubectl?: object}[]} */
function fixture(name) {
  const file = path.join(__dirname, "../../../../client/kubernetes/tests/fixtures", name);
  return fs.readFileSync(file, "utf8").trim().split("\n").map((line) => JSON.parse(line));
}

const CASES = ["objects.jsonl", "compressed.jsonl", "edge-cases.jsonl"].flatMap(fixture);

/** @type {(key: string) => Buffer} */
const stored = (key) => Buffer.from(CASES.find((one) => one.key === key).stored, "base64");

/**
 * Returns the format in which the console first shows each value, which is in base64, with all fields.
 * @type {(page: object, values: string[]) => Promise<{name: string, note?: string, text: string}[]>}
 */
const show = (page, values) =>
  page.evaluate(async (values) => {
    const { formatsOf } = await import(new URL("values/formats.js", location.href));
    return values.map((value) => {
      const [{ name, note, render }] = formatsOf(atob(value), { hasAllFields: true });
      return { name, note, text: note ? "" : render() };
    });
  }, values);

/** @type {(number: number, bytes: Buffer | string) => Buffer} */
function field(number, bytes) {
  const varint = (value) => (value < 128 ? [value] : [(value & 127) | 128, ...varint(value >> 7)]);
  return Buffer.concat([Buffer.from([...varint((number << 3) | 2), ...varint(bytes.length)]), Buffer.from(bytes)]);
}

/** @type {(depth: number, number: number, innermost: Buffer | string) => Buffer} */
const nested = (depth, number, innermost) =>
  Array.from({ length: depth }).reduce((inner) => field(number, inner), innermost);

/** Returns a CustomResourceDefinition in base64. @type {(schema: Buffer) => string} */
function definition(schema) {
  const kind = Buffer.concat([field(1, "apiextensions.k8s.io/v1beta1"), field(2, "CustomResourceDefinition")]);
  const object = field(2, field(5, field(1, schema)));
  return Buffer.concat([Buffer.from("k8s\0"), field(1, kind), field(2, object)]).toString("base64");
}

exports.kubernetesFixturesAreDecodedAsInDipperctl = async ({ tab, page, start }) => {
  await tab.open(await start());
  const shown = await show(
    page,
    CASES.map((one) => one.stored),
  );
  for (const [at, { key, decoded = "", reason }] of CASES.entries()) {
    assert.equal(shown[at].text.replace(/(schema of Kubernetes) v.*/, "$1 VERSION."), decoded, key);
    assert.equal(shown[at].note, reason && `Not decoded: ${reason}.`, key);
  }
};

exports.kubernetesObjectsAreDecodedAndNotEditable = async ({ tab, start }) => {
  const member = await start();
  const expected = {
    "unknown field": ["kind: Pod", "nodeName: node-7", "900: -1"],
    "/registry/configmaps/shop/settings": ["namespace: shop", 'on": "true"'],
    "no envelope": ["truncated or malformed", "6b 38 73 00"],
    encrypted: ["encrypted this Kubernetes object with aescbc"],
    "/registry/configmaps/shop/owned": ["kind: ConfigMap", "deletionTimestamp"],
    "/registry/example.test/widgets/shop/owned": ['"kind": "Widget"'],
    "frame with a wrong checksum": ["has a wrong checksum"],
  };
  for (const [at, [key, texts]] of Object.entries(expected).entries()) {
    await member.put(`k${at}`, stored(key));
    await tab.open(member, `#keys/k${at}`);
    for (const text of texts) await tab.see(text);
    await tab.button("Delete").waitFor();
    assert.equal(await tab.button("Edit").count(), 0);
  }
};

exports.kubernetesManagedFieldsAreShownOnRequest = async ({ tab, page, start }) => {
  const member = await start();
  await member.put("web", stored("/registry/deployments/shop/web"));
  await tab.open(member, "#keys/web");
  await tab.see("replicas: 0");
  assert.match(await tab.value.innerText(), /creationTimestamp: .*\nspec:/);
  await page.getByText("All fields").click();
  await tab.see("manager: kubectl-create");
};

exports.kubernetesDiffNamesTheChangedField = async ({ tab, page, start }) => {
  const member = await start();
  const pod = stored("/registry/pods/shop/web");
  await member.put("pod", pod);
  const revision = await member.put("pod", Buffer.from(pod.toString("latin1").replace(":1.27", ":1.28"), "latin1"));
  await tab.open(member, "#keys/pod");
  const history = page.getByRole("region", { name: "History" });
  await history.getByText(`Revision ${revision}`).click();
  for (const text of ["Compared decoded", "image: nginx:1.27", "image: nginx:1.28"]) await tab.see(text, history);
};

exports.kubernetesDecodingIsBounded = async ({ tab, page, start }) => {
  await tab.open(await start());
  const [not, description, required] = [28, 4, 23];
  const [large, unknown, ...oversized] = await show(
    page,
    [
      nested(90, not, field(description, "a\n".repeat(1000))),
      nested(5000, 200, ""),
      nested(5000, not, ""),
      field(description, "a".repeat(5 << 20)),
      Buffer.alloc(900_000, field(required, "")),
      nested(90, not, field(description, "a\n".repeat(500_000))),
    ].map(definition),
  );
  assert.equal(large.name, "Kubernetes");
  assert.match(unknown.text, /200: !!binary/);
  for (const { note } of oversized) assert.match(note, /too large or too deeply nested/);
};

exports.kubernetesInflaterAgreesWithZlib = async ({ tab, page, start }) => {
  await tab.open(await start());
  const text = Buffer.from(CASES.map((one) => one.stored + one.decoded).join(""));
  const contents = Buffer.concat([text, Buffer.alloc(1000), Buffer.from(CASES[0].stored, "base64")]);
  const { Z_FIXED, Z_HUFFMAN_ONLY } = zlib.constants;
  for (const options of [{ level: 0 }, { level: 1 }, { level: 9 }, { strategy: Z_FIXED }, { strategy: Z_HUFFMAN_ONLY }]) {
    const inflated = await page.evaluate(
      async ([stream, size]) => {
        const { inflate } = await import(new URL("values/inflate.js", location.href));
        const { fromArray } = await import(new URL("lib/bytes.js", location.href));
        return btoa(fromArray(inflate(atob(stream), size)));
      },
      [zlib.deflateRawSync(contents, options).toString("base64"), contents.length],
    );
    assert.ok(inflated === contents.toString("base64"), JSON.stringify(options));
  }
};

exports.kubernetesMutationsArePrintableOrRefused = async ({ tab, page, start }) => {
  await tab.open(await start());
  let seed = 1;
  const random = (limit) => (seed = (seed * 48271) % 2147483647) % limit;
  const mutations = Array.from({ length: 1000 }, () => {
    const value = Buffer.from(CASES[random(CASES.length)].stored, "base64");
    for (let edits = random(3); edits >= 0; edits--) value[random(value.length)] = random(256);
    return value.toString("base64");
  });
  const decoded = (await show(page, mutations)).filter(({ name }) => name === "Kubernetes");
  assert.ok(decoded.length > 100 && decoded.length < 900, `${decoded.length} were decoded`);
  for (const { text } of decoded) assert.doesNotMatch(text, /[^\P{C}\t\n]/u);
};
