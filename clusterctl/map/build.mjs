// Builds the page: `node build.mjs FOLDER` writes its files there, compressed.
import { build } from "esbuild";
import { mkdirSync, readFileSync, readdirSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { fileURLToPath } from "node:url";
import { gzipSync } from "node:zlib";

const LICENCES = ["Apache-2.0", "BSD-2-Clause", "BSD-3-Clause", "ISC", "MIT"];
const root = dirname(fileURLToPath(import.meta.url));
const folder = process.argv[2];
if (!folder) throw new Error("name the folder for the page: node build.mjs FOLDER");

const { outputFiles, metafile } = await build({
  absWorkingDir: root,
  entryPoints: { map: "page/main.tsx" },
  outdir: "build",
  bundle: true,
  minify: true,
  write: false,
  metafile: true,
  legalComments: "none",
  jsx: "automatic",
  target: ["chrome123", "firefox120", "safari17.5"],
  define: { "process.env.NODE_ENV": '"production"' },
  logLevel: "warning",
});

/** The licences of all packages in the page, which have to come with copies of them. */
function licences() {
  const found = Object.keys(metafile.inputs).map((path) => path.match(/.*node_modules\/((?:@[^/]+\/)?[^/]+)/));
  const packages = new Map(found.filter(Boolean).map(([path, name]) => [name, path]));
  return [...packages].sort().map(([name, path]) => {
    const { version, license } = JSON.parse(readFileSync(join(root, path, "package.json"), "utf8"));
    if (!LICENCES.includes(license))
      throw new Error(`${name} has the licence ${license}, which build.mjs does not allow`);
    const file = readdirSync(join(root, path)).find((file) => /^licen[cs]e/i.test(file));
    const text = file ? readFileSync(join(root, path, file), "utf8") : "";
    return `${name} ${version}: ${license}\n\n${text.trim()}\n`;
  });
}

const files = new Map(outputFiles.map((file) => [file.path.split("/").at(-1), file.contents]));
for (const name of ["index.html", "icon.svg"]) files.set(name, readFileSync(join(root, "page", name)));
files.set("licences.txt", licences().join(`\n${"-".repeat(80)}\n\n`));
mkdirSync(folder, { recursive: true });
for (const [name, content] of files) writeFileSync(join(folder, `${name}.gz`), gzipSync(content, { level: 9 }));
