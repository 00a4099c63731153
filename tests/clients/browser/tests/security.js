"use strict";
// Stored data is never run as markup, and other sites cannot use the console.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const http = require("node:http");
const { FOREIGN_HOST } = require("../browser.js");
const { base64 } = require("../member.js");

exports.markupInDataStaysText = async ({ tab, page, start }) => {
  const member = await start();
  const markup = "<img src=x onerror=\"document.title='broken'\"><script>document.title='broken'";
  await member.put(`m/${markup}`, "old");
  const revision = await member.put(`m/${markup}`, markup);
  await member.addUser(markup);
  const expectNoMarkup = async () => {
    assert.equal(await page.locator("main img, main script").count(), 0);
    assert.match(await page.title(), /Dipper/);
  };
  await tab.open(member, "#keys/m/");
  await tab.link(markup).click();
  await tab.see(markup, tab.value);
  await page.getByText(`Revision ${revision}`).click();
  await tab.see(markup, page.getByRole("textbox", { name: "Differences" }));
  await expectNoMarkup();
  await tab.link("Users").click();
  await tab.see(markup, page.getByRole("rowheader"));
  await expectNoMarkup();
};

exports.otherSitesCannotUseTheConsole = async ({ page, start, defer }) => {
  const member = await start();
  const rpc = `${member.url}/console/rpc/etcdserverpb.KV/Put`;
  const body = JSON.stringify({ key: base64("foreign"), value: base64("x") });
  const html = `<iframe src="${member.url}/console/"></iframe>
    <form method="post" enctype="text/plain" action="${rpc}">
    <input name='${body.slice(0, -1)},"x":"' value='"}'></form>`;
  const site = http.createServer((_, response) => response.setHeader("content-type", "text/html").end(html));
  await once(site.listen(0, "127.0.0.1"), "listening");
  defer(() => site.close());

  await page.goto(`http://127.0.0.1:${site.address().port}/`);
  const attempts = [
    [rpc, { method: "POST", headers: { "x-dipper-console": "1" }, body }],
    [rpc, { method: "POST", body }],
    // The browser sends this one, as it does any form. The member must not execute it.
    [rpc, { method: "POST", mode: "no-cors", credentials: "include", body }],
    [`${member.url}/console/`, {}],
    [`${member.url}/console/main.js`, {}],
  ];
  for (const attempt of attempts) {
    const outcome = await page.evaluate(
      ([url, options]) =>
        fetch(url, options).then(
          () => "allowed",
          () => "refused",
        ),
      attempt,
    );
    assert.equal(outcome, "refused", JSON.stringify(attempt));
  }
  const frame = page.frames().find((other) => other !== page.mainFrame());
  const navigations = await frame.evaluate(() => document.querySelectorAll("nav").length).catch(() => 0);
  assert.equal(navigations, 0, "the console was shown in a frame");
  await page.evaluate(() => document.forms[0].submit());
  await page.waitForURL(rpc);
  assert.match(await page.locator("body").innerText(), /only scripts of the console/);

  const response = await page.goto(`http://${FOREIGN_HOST}:${new URL(member.url).port}/console/`);
  assert.equal(response.status(), 421);
  await member.expect("foreign", undefined);
};
