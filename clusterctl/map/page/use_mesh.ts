import { useEffect, useState } from "react";
import { EMPTY, withStatus, withTraffic } from "./mesh.ts";
import type { Mesh } from "./mesh.ts";
import type { Message } from "./protocol.ts";
import { follow } from "./stream.ts";
import type { Connection } from "./stream.ts";

export type Live = { mesh: Mesh; connection: Connection; error: string | null };

function applyMessage(live: Live, message: Message): Live {
  if ("error" in message) return { ...live, error: message.error };

  const { mesh } = live;
  if ("status" in message) return { ...live, mesh: withStatus(mesh, message.status) };
  return { ...live, mesh: withTraffic(mesh, message.traffic, Date.now()), error: null };
}

/** Subscribes to the server's event stream and returns the current mesh and connection state. */
export function useMesh(): Live {
  const [live, setLive] = useState<Live>({ mesh: EMPTY, connection: "connecting", error: null });

  useEffect(() => {
    const abortController = new AbortController();
    void follow<Message>(
      "events",
      abortController.signal,
      (message) => setLive((live) => applyMessage(live, message)),
      (connection) => setLive((live) => (live.connection === connection ? live : { ...live, connection })),
    );

    return () => abortController.abort();
  }, []);

  return live;
}
