// Runs tasks of Oncekeeper: writes a letter for each. docs/reference/other-languages.md explains the requests and answers.
// Start it with: POST_OFFICE_SECRET=… node server.js PORT FOLDER

const crypto = require("node:crypto");
const fs = require("node:fs");
const http = require("node:http");
const path = require("node:path");

const [port, folder] = process.argv.slice(2);
const secret = process.env.POST_OFFICE_SECRET;

function isSigned(request, body) {
  const expected = Buffer.from("sha256=" + crypto.createHmac("sha256", secret).update(body).digest("hex"));
  const given = Buffer.from(request.headers["oncekeeper-signature"] || "");
  return given.length === expected.length && crypto.timingSafeEqual(given, expected);
}

// Nothing in this function waits, so no two tasks run at the same time.
function answer({ mode, task, fence, arguments: letter }) {
  const sent = path.join(folder, `${task}.letter`);
  const checked = path.join(folder, `${task}.checked`);
  if (fs.existsSync(sent)) return [409, { done: true }];
  if (mode === "check") {
    // After this answer the task runs again, with a higher fence. An earlier request may still be on its way, so
    // remember which ones must not run any more.
    fs.writeFileSync(checked, String(fence));
    return [200, { done: false }];
  }
  if (fs.existsSync(checked) && fence <= Number(fs.readFileSync(checked))) return [410, "this attempt is over"];
  if (!letter.to) return [422, "a letter needs an address"]; // another try would not help: a dead letter
  fs.writeFileSync(`${sent}.new`, `Dear ${letter.to}\n`);
  fs.renameSync(`${sent}.new`, sent);
  return [200, `sent to ${letter.to}`];
}

http
  .createServer((request, response) => {
    const parts = [];
    request.on("data", (part) => parts.push(part));
    request.on("end", () => {
      const body = Buffer.concat(parts);
      const task = isSigned(request, body) ? JSON.parse(body) : null;
      const [status, said] = task ? answer(task) : [403, "wrong signature"];
      if (task) response.setHeader("Oncekeeper-Task", task.task); // this code answered, and not a proxy
      response.writeHead(status, { "Content-Type": "application/json" }).end(JSON.stringify(said));
    });
  })
  .listen(Number(port), "127.0.0.1", function () {
    console.log(`listening on port ${this.address().port}`);
  });
