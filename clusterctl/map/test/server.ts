// Serves the built page with made-up data, for tests of the page alone.
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import type { Server, ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { join } from "node:path";
import type { Answer, FlowLine, Message } from "../page/protocol.ts";

const TYPES: Record<string, string> = {
  css: "text/css",
  html: "text/html",
  js: "text/javascript",
  svg: "image/svg+xml",
};
/** That of `clusterctl ui`. */
const POLICY = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'";

export class PageServer {
  private readonly streams = new Set<ServerResponse>();
  private readonly server: Server;
  private messages: Message[] = [];
  flows: FlowLine[] = [];
  answer: Answer | { error: string } = { error: "no answer" };

  private constructor(folder: string) {
    this.server = createServer((request, response) => {
      const path = new URL(request.url ?? "/", "http://page").pathname;
      if (path === "/events") {
        this.streams.add(response);
        for (const message of this.messages) response.write(`${JSON.stringify(message)}\n`);
      } else if (path === "/flows") {
        response.end(this.flows.map((flow) => `${JSON.stringify(flow)}\n`).join(""));
      } else if (path === "/why") {
        response.end(`${JSON.stringify(this.answer)}\n`);
      } else {
        const name = path === "/" ? "index.html" : path.slice(1);
        const type = TYPES[name.split(".").at(-1) ?? ""] ?? "text/plain";
        response.writeHead(200, {
          "content-type": type,
          "content-encoding": "gzip",
          "content-security-policy": POLICY,
        });
        response.end(readFileSync(join(folder, `${name}.gz`)));
      }
    });
  }

  static async start(folder: string): Promise<PageServer> {
    const page = new PageServer(folder);
    await new Promise<void>((resolve) => page.server.listen(0, "127.0.0.1", resolve));
    return page;
  }

  get url(): string {
    return `http://127.0.0.1:${(this.server.address() as AddressInfo).port}/#token=test`;
  }

  /** Sends messages to all pages, and to those that connect later. */
  send(...messages: Message[]): void {
    this.messages = messages;
    for (const stream of this.streams) for (const message of messages) stream.write(`${JSON.stringify(message)}\n`);
  }

  close(): void {
    this.server.closeAllConnections();
    this.server.close();
  }
}
