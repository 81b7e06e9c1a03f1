import type { Card } from "./view.ts";

const PATHS: Record<Card["kind"], string> = {
  workload: "M8 1.5 14 5v6l-6 3.5L2 11V5zM2 5l6 3.5L14 5M8 8.5v6",
  service: "M8 2 14 8 8 14 2 8z",
  node: "M2.5 3h11v4h-11zM2.5 9h11v4h-11zM5 5h.01M5 11h.01",
  world: "M8 1.5a6.5 6.5 0 1 0 0 13 6.5 6.5 0 0 0 0-13M1.5 8h13M8 1.5c4 4 4 9 0 13-4-4-4-9 0-13",
  namespace: "M3 5.5h10v8H3zM4.5 3.5h7M6 1.5h4",
};

export function Icon({ kind }: { kind: Card["kind"] }) {
  return (
    <svg className="icon" viewBox="0 0 16 16" aria-hidden="true">
      <path d={PATHS[kind]} />
    </svg>
  );
}
