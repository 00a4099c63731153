"use strict";
// A TCP proxy on loopback whose connections a test can cut.

const { once } = require("node:events");
const net = require("node:net");

/**
 * Forwards each new connection to the URL that `target` returns.
 * @type {(target: () => string) => Promise<{url: string, cut: () => void, close: () => void}>}
 */
exports.startProxy = async (target) => {
  const sockets = [];
  const forward = (from, to) => {
    from.pipe(to);
    from.on("error", () => to.destroy());
    from.on("close", () => to.destroy());
    sockets.push(from);
  };
  const server = net.createServer((client) => {
    const { hostname, port } = new URL(target());
    const member = net.connect(Number(port), hostname);
    forward(client, member);
    forward(member, client);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const cut = () => sockets.splice(0).forEach((socket) => socket.destroy());
  const close = () => {
    server.close();
    cut();
  };
  return { url: `http://127.0.0.1:${server.address().port}`, cut, close };
};
