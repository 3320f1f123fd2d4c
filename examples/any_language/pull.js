// Asks Oncekeeper's nodes for letters to write, so nobody must be able to reach this program. docs/guides/other-languages.md
// explains the requests and answers. Start it with: node pull.js FOLDER
// It needs the variables that `oncekeeper cluster env --role pull` prints, and NODE_EXTRA_CA_CERTS=ca.pem for TLS.

const crypto = require("node:crypto");
const fs = require("node:fs");
const path = require("node:path");

const folder = process.argv[2];
const { ONCEKEEPER_CLUSTER: nodes, ONCEKEEPER_TOKEN: token } = process.env;

async function post(url, body) {
  const headers = { Authorization: `Bearer ${token}` };
  const response = await fetch(url, { method: "POST", headers, body: JSON.stringify(body) });
  if (!response.ok) throw new Error(`${url}: ${response.status} ${await response.text()}`);
  return response.json();
}

// Only this program writes letters, and nothing in this function waits. So if a letter is not there, no earlier
// attempt can still write it.
function answer({ mode, task, fence, arguments: letter }) {
  const sent = path.join(folder, `${task}.letter`);
  if (fs.existsSync(sent)) return { task, fence, ended: "done" };
  if (mode === "check") return { task, fence, ended: "failed" };
  if (!letter.to) return { task, fence, ended: "refused", error: "a letter needs an address" };
  fs.writeFileSync(`${sent}.new`, `Dear ${letter.to}\n`);
  fs.renameSync(`${sent}.new`, sent);
  return { task, fence, ended: "done", result: `sent to ${letter.to}` };
}

async function serve(node) {
  let request = crypto.randomUUID();
  for (;;) {
    try {
      const { tasks } = await post(`${node}/v1/pull`, { handlers: ["letters.send"], tasks_max: 100, request });
      const answers = tasks.map((task) => ({ ...answer(task), request }));
      if (answers.length) await post(`${node}/v1/pull/answers`, { answers });
      request = crypto.randomUUID();
    } catch (error) {
      console.error(error.message); // then ask again under the same name, and get the same tasks
      await new Promise((resolve) => setTimeout(resolve, 1000));
    }
  }
}

nodes.split(",").forEach(serve); // each node gives out the tasks that it has claimed
