"use strict";
// Overview's account of restores and moves.

const path = require("node:path");
const { PASSWORD } = require("../member.js");

const TIME = String.raw`\d{4}-\d\d-\d\dT[\d:]{8}Z`;

exports.overviewNamesAFinishedRestore = async ({ tab, start }) => {
  const member = await start();
  const snapshot = path.join(member.directory, "monday.db");
  const revision = await member.put("k", "saved");
  await member.enableAuth();
  const asRoot = `--user=root:${PASSWORD}`;
  await member.ctl(asRoot, "snapshot", "save", snapshot);
  await member.put("k", "changed");
  await member.ctl(asRoot, "restore", "--yes", `--undo-dir=${member.directory}`, snapshot);
  await tab.open(member);
  await tab.logIn("root");
  await tab.see(new RegExp(`restored at ${TIME} by root from 127.0.0.1.* revision ${revision} of a backup.*monday.db`));
};

exports.overviewNamesAMoveOfAllKeysOnBothSides = async ({ tab, start }) => {
  const [source, destination] = await Promise.all([start(), start()]);
  await source.put("k", "value");
  await tab.open(destination);
  const following = source.ctl("follow", destination.url);
  const hasEnded = Promise.allSettled([following]);
  try {
    await tab.see(`a standby that follows another at ${source.url}`);
  } finally {
    following.child.kill();
    await hasEnded;
  }
  await source.ctl("move", destination.url);
  await tab.see(new RegExp(`The move of all keys from ${source.url} into this cluster finished at ${TIME}`));
  await tab.open(source);
  await tab.see(new RegExp(`The move to ${destination.url} closed this cluster at revision 2, at ${TIME}`));
};

exports.overviewNamesAMoveOfAPrefixOnBothSides = async ({ tab, start }) => {
  const [source, destination] = await Promise.all([start(), start()]);
  await source.put("pods/a", "value");
  await destination.put("own", "value");
  await source.move("pods/", destination);
  await tab.open(destination);
  await tab.see(new RegExp(`The move of "pods/" from ${source.url} into this cluster finished at ${TIME}`));
  await tab.open(source);
  await tab.see(new RegExp(`"pods/" moved to ${destination.url} at revision 2, at ${TIME}. The move has finished`));
};
