// Serves the files of a directory, and finds them as servers written for Node do: with `path` or with `URL`.
//
//   node static.js PORT DIRECTORY path|url
const { createServer } = require("node:http");
const { readFile } = require("node:fs");
const { join, normalize } = require("node:path");

const [port, directory, way] = process.argv.slice(2);
const resolve = {
  path: (target) => normalize(decodeURIComponent(target.split("?")[0])),
  url: (target) => decodeURIComponent(new URL(target, "http://localhost").pathname),
}[way];

createServer((request, response) => {
  const answer = (status, content = "") => response.writeHead(status).end(content);
  try {
    readFile(join(directory, resolve(request.url)), (error, content) => (error ? answer(404) : answer(200, content)));
  } catch {
    answer(400);
  }
}).listen(port, "127.0.0.1");
