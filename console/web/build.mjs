// Builds ../static from src. `make console` runs it; users need no Node.js, because the built files are committed.
import { createHash } from "node:crypto";
import { copyFileSync, readdirSync, readFileSync, writeFileSync } from "node:fs";
import { context } from "esbuild";

const out = "../static";
const fonts = {
  "geist.woff2": "@fontsource-variable/geist/files/geist-latin-wght-normal.woff2",
  "geist-mono.woff2": "@fontsource-variable/geist-mono/files/geist-mono-latin-wght-normal.woff2",
  "geist-license.txt": "@fontsource-variable/geist/LICENSE",
};

// tests/unit/test_console_files.py computes the same digest, to find built files that are older than their source.
function digest() {
  const hash = createHash("sha256");
  const sources = readdirSync("src").sort().map((name) => `src/${name}`);
  for (const name of ["build.mjs", "package-lock.json", ...sources]) hash.update(name).update(readFileSync(name));
  return hash.digest("hex");
}

const finish = {
  name: "finish",
  setup(build) {
    build.onEnd((result) => {
      if (result.errors.length) return;
      copyFileSync("src/index.html", `${out}/index.html`);
      for (const [name, from] of Object.entries(fonts)) copyFileSync(`node_modules/${from}`, `${out}/${name}`);
      writeFileSync(`${out}/sources.sha256`, `${digest()}\n`);
    });
  },
};

const building = await context({
  entryPoints: { console: "src/main.tsx" },
  outdir: out,
  bundle: true,
  minify: true,
  format: "esm",
  target: ["chrome123", "firefox120", "safari17.5"],
  external: ["*.woff2"],
  legalComments: "none",
  logLevel: "info",
  plugins: [finish],
});
if (process.argv.includes("--watch")) await building.watch();
else {
  await building.rebuild();
  await building.dispose();
}
