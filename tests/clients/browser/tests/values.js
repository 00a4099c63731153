"use strict";
// Values survive viewing and editing byte for byte, and a concurrent change is never overwritten silently.

const assert = require("node:assert/strict");
const { until } = require("../member.js");

const latin1 = (text) => Buffer.from(text, "latin1");

exports.editingKeepsEveryOtherByte = async ({ tab, page, start }) => {
  const member = await start();
  const values = {
    crlf: "a=1\r\nb=2\r\nc=3",
    cr: "a\rb\r",
    mixed: "a\r\nb\nc\rd\r\r\n\n\r",
    bom: "\ufeffa\n",
    nul: "a\0b\0",
    unicode: "a\u00a0\u2028\u202e\u0085e\u0301\u{1f600} \t ",
    noncharacter: "a\uffffb",
    backslashes: "\\x41\\\\n",
    invalid: latin1("caf\xe9\\x41\r\n\xed\xa0\x80\xc0\x80\xf4\x90\x80\x80\xe2\x82"),
    everyByte: Buffer.from(Array.from({ length: 256 }, (_, byte) => byte)),
    empty: "",
  };
  await member.putAll(Object.entries(values));
  for (const [key, value] of Object.entries(values)) {
    await tab.open(member, `#keys/${key}`);
    await page.getByRole("heading", { name: key, exact: true }).waitFor();
    await tab.append("Z");
    await page.keyboard.press("Control+Home");
    await page.keyboard.type("A");
    await tab.save();
    await member.expect(key, Buffer.concat([Buffer.from("A"), Buffer.from(value), Buffer.from("Z")]));
  }
  assert.deepEqual(await tab.download("Download"), Buffer.from("AZ"));
  await tab.open(member, "#keys/everyByte");
  await tab.see("00 01 02 03");
  assert.deepEqual((await tab.download("Download")).subarray(1, -1), values.everyByte);
};

exports.downloadIsNamedAfterTheKey = async ({ tab, page, start }) => {
  const member = await start();
  await member.put("app/配置 1.json", "{}");
  await tab.open(member, `#keys/app/${encodeURIComponent("配置 1.json")}`);
  const [download] = await Promise.all([page.waitForEvent("download"), tab.press("Download")]);
  assert.equal(download.suggestedFilename(), "配置_1.json");
};

exports.newLinesMatchTheValuesLineEndings = async ({ tab, page, start }) => {
  const member = await start();
  await member.put("k", "a\r\nb");
  await tab.open(member, "#keys/k");
  await tab.append("\nc");
  await tab.value.evaluate((editor) => {
    const clipboardData = new DataTransfer();
    clipboardData.setData("text/plain", "\r\nd\ne");
    editor.dispatchEvent(new ClipboardEvent("paste", { clipboardData, bubbles: true }));
  });
  await page.keyboard.press("Control+s");
  await tab.see("Saved in revision");
  await member.expect("k", "a\r\nb\r\nc\r\nd\r\ne");
};

exports.escapedEditingWritesBytesAndRejectsTypos = async ({ tab, page, start }) => {
  const member = await start();
  await member.put("k", "a");
  await tab.open(member, "#keys/k");
  await tab.press("Escaped");
  await tab.append("\\r\\xff\\x0");
  await tab.press("Save");
  await tab.see("Invalid escape sequence");
  await member.expect("k", "a");
  await tab.value.press("End");
  await page.keyboard.type("0");
  await tab.save();
  await member.expect("k", latin1("a\r\xff\0"));
};

exports.jsonKeepsLargeIntegersAndDuplicateKeys = async ({ tab, page, start }) => {
  const member = await start();
  await member.put("k", '{"id":1564873438840356865,"a":1.10,"a":1e999,"2":[],"1":["\\u00e9\\",{ ",{}]}');
  const lines = ["{", '  "id": 1564873438840356865,', '  "a": 1.10,', '  "a": 1e999,', '  "2": [],', '  "1": ['];
  const indented = [...lines, '    "\\u00e9\\",{ ",', "    {}", "  ]", "}"].join("\n");
  await tab.open(member, "#keys/k");
  await tab.see("1564873438840356865");
  assert.equal((await tab.value.locator(".cm-line").allTextContents()).join("\n"), indented);
  await tab.press("Edit");
  await tab.press("Indent JSON");
  await tab.save();
  await member.expect("k", indented);

  await tab.append(",");
  await page.keyboard.press("Control+Enter");
  await tab.see("your draft is not (line 10, column 2)");
  await tab.confirm("Keep editing");
  await member.expect("k", indented);
};

exports.jsonAndYamlAreHighlighted = async ({ tab, start }) => {
  const member = await start();
  await member.putAll([
    ["json", '{"name":"text","count":12}'],
    ["yaml", '# note\nname: "text"\n'],
  ]);
  for (const key of ["json", "yaml"]) {
    await tab.open(member, `#keys/${key}`);
    await tab.see(key === "json" ? "count" : "# note");
    const colors = () =>
      tab.value.locator("span").evaluateAll((spans) => spans.map((span) => getComputedStyle(span).color));
    await until(`${key} has three colours`, async () => new Set(await colors()).size >= 3);
  }
};

exports.largeValuesAreSavedOrRefusedAloud = async ({ tab, page, start }) => {
  const member = await start("--max-request-bytes=1200000");
  const line = `${"é".repeat(49)}x\n`;
  await member.putAll([
    ["154kB", line.repeat(1540)],
    ["1MB", line.repeat(10_000)],
  ]);
  for (const [key, lines] of [
    ["154kB", 1540],
    ["1MB", 10_000],
  ]) {
    await tab.open(member, `#keys/${key}`);
    await page.getByRole("heading", { name: key }).waitFor();
    await tab.append("!");
    await tab.save();
    await member.expect(key, `${line.repeat(lines)}!`);
  }
  await tab.append("?");
  await page.keyboard.insertText("y".repeat(250_000));
  await tab.press("Save");
  await tab.see(/too large.*--max-request-bytes/);
  await member.expect("1MB", `${line.repeat(10_000)}!`);
};

exports.saveAsksBeforeOverwritingAConcurrentChange = async ({ tab, start }) => {
  const member = await start();
  await member.put("k", "base");
  await tab.open(member, "#keys/k");
  await tab.append(" mine");
  const first = await member.put("k", "theirs");
  await tab.see(`modified in revision ${first} after you started editing`);
  await tab.press("Save");
  await tab.see("theirs");
  await member.expect("k", "theirs");

  const second = await member.put("k", "theirs again");
  await tab.press(`Overwrite revision ${first}`);
  await tab.see(`Not saved: the key was modified in revision ${second}`);
  await member.expect("k", "theirs again");

  await member.delete("k");
  await tab.press(`Overwrite revision ${second}`);
  await tab.press("Create the key again");
  await tab.see("Saved in revision");
  await member.expect("k", "base mine");
};

exports.leavingAnUnsavedEditAsksFirst = async ({ tab, page, start }) => {
  const member = await start();
  await member.putAll([
    ["a", "one"],
    ["b", "two"],
  ]);
  await tab.open(member, "#keys/");
  await tab.link("a").click();
  await tab.append(" draft");
  const back = () => page.evaluate(() => history.back());
  for (const leave of [
    back,
    () => tab.link("b").click(),
    () => tab.link("Overview").click(),
    () => tab.press("Cancel"),
  ]) {
    await leave();
    await tab.confirm("Keep editing");
    assert.equal(await tab.value.innerText(), "one draft");
    assert.ok(page.url().endsWith("#keys/a"));
  }
  const prompt = page.waitForEvent("dialog");
  await page.evaluate(() => void setTimeout(() => location.reload()));
  assert.equal((await prompt).type(), "beforeunload");
  await (await prompt).dismiss();

  await tab.link("b").click();
  await tab.confirm("Discard");
  await tab.see("two");
  await member.expect("a", "one");
  // An editor without changes is left without a question.
  await tab.press("Edit");
  await tab.link("a").click();
  await tab.see("one", tab.value);
};

exports.createAndDeleteAreConditional = async ({ tab, page, start }) => {
  const member = await start();
  await member.put("a/taken", "theirs");
  await tab.open(member, "#keys/a/");
  await tab.link("New key").click();
  await page.getByLabel("Key", { exact: true }).fill("a/taken");
  await tab.value.fill("drei – 三");
  await tab.press("Create");
  await tab.see("this key already exists");
  await member.expect("a/taken", "theirs");
  await page.getByLabel("Key", { exact: true }).fill("a/\\xff");
  await tab.press("Create");
  await tab.button("Edit").waitFor();
  const key = latin1("a/\xff");
  await member.expect(key, "drei – 三");

  await tab.press("Delete");
  await tab.see("Its value has 12 B", tab.dialog);
  await member.put(key, "changed");
  await tab.see("changed", tab.page.locator("code-editor"));
  await tab.press("Delete", tab.dialog);
  await tab.see("Not deleted");
  await tab.confirm("Cancel");
  await member.expect(key, "changed");
  await tab.press("Delete");
  await tab.confirm("Delete");
  await tab.see("This key does not exist");
  await member.expect(key, undefined);
};

exports.liveUpdateKeepsTheLinesInView = async ({ tab, page, start }) => {
  const member = await start();
  const lines = Array.from({ length: 400 }, (_, at) => `line ${at}`);
  await member.put("k", lines.join("\n"));
  await tab.open(member, "#keys/k");
  await tab.see("line 10");
  const scroller = page.locator(".cm-scroller");
  const topLine = () =>
    scroller.evaluate(async (box) => {
      // CodeMirror adjusts the scroll position in the next frame.
      for (let frame = 0; frame < 3; frame++) await new Promise(requestAnimationFrame);
      const isInView = (line) => line.getBoundingClientRect().top >= box.getBoundingClientRect().top;
      return [...box.querySelectorAll(".cm-line")].find(isInView)?.textContent;
    });
  await scroller.evaluate((box) => box.scrollTo(0, 3010));
  await until("the value has scrolled", async () => /line 1\d\d/.test(await topLine()));
  const before = await topLine();
  for (const updated of [
    ["changed", ...lines.slice(1, -1), "changed"],
    [...Array(30).fill("added"), ...lines],
    lines.slice(50),
  ]) {
    await tab.see(`Revision ${await member.put("k", updated.join("\n"))}`);
    assert.equal(await topLine(), before);
  }
  await member.put("k", "short");
  await until("the value is replaced", async () => (await tab.value.innerText()) === "short");
};

exports.saveWithoutAChangeWritesNothing = async ({ tab, start }) => {
  const member = await start();
  await member.put("k", "a\r\n");
  await tab.open(member, "#keys/k");
  await tab.press("Edit");
  await tab.save();
  assert.equal((await member.entry("k")).version, "1");
  await tab.see("Nothing was saved");
};

exports.accidentalEscapesInAKeyAreNamed = async ({ tab, page, start }) => {
  const member = await start();
  await tab.open(member, "#keys/?new");
  const name = page.getByLabel("Key", { exact: true });
  await name.fill("C:\\temp\\new");
  await tab.see("\\t is a tab and \\n is a line feed");
  await name.fill("C:\\\\temp\\\\new");
  await page.getByText("is a tab").waitFor({ state: "detached" });
  await tab.press("Create");
  await tab.see("Created in revision");
  await member.expect("C:\\temp\\new", "");
};

exports.fullQuotaIsExplained = async ({ tab, start }) => {
  const member = await start("--quota-backend-bytes=100000");
  await member.put("k", "a");
  await tab.open(member, "#keys/k");
  await tab.press("Edit");
  await tab.value.fill("x".repeat(200_000));
  await tab.press("Save");
  await tab.see(/refuses new data.*--quota-backend-bytes/);
};

exports.errorBelowTheEditorGoesWithTheNextEdit = async ({ tab, page, start }) => {
  const member = await start();
  await member.put("k", "{}");
  await tab.open(member, "#keys/k");
  await tab.append(",");
  await tab.press("Indent JSON");
  await tab.see("The value is not valid JSON");
  await tab.value.press("Backspace");
  await tab.lacks("The value is not valid JSON");

  await page.keyboard.type(" ");
  await member.put("k", "[]");
  await tab.press("Save");
  await tab.see("Not saved: the key was modified");
  await tab.value.press("Space");
  await tab.press("Overwrite revision 3");
  await tab.see("Saved in revision 4");

  await tab.link("New key").click();
  await page.getByLabel("Key", { exact: true }).fill("k");
  await tab.press("Create");
  await tab.see("this key already exists");
  await page.getByLabel("Key", { exact: true }).fill("other");
  await tab.lacks("this key already exists");
};
