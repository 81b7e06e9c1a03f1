const LINES = [
  ["allowed", "allowed"],
  ["partly-dropped", "partly dropped"],
  ["dropped", "dropped"],
  ["quiet", "quiet"],
] as const;

/** Shows which line colour and style stands for each verdict. A dense map shows a usage hint instead. */
export function Legend({ isDense }: { isDense: boolean }) {
  if (isDense) return <p className="legend">Select a card to see its connections, or double-click it to look inside</p>;
  return (
    <ul className="legend" aria-label="Legend">
      {LINES.map(([verdict, text]) => (
        <li key={verdict}>
          <svg viewBox="0 0 26 8" aria-hidden="true">
            <g className="arc" data-verdict={text}>
              <path className="line" d="M1 4h24" strokeWidth="2" />
            </g>
          </svg>
          {text}
        </li>
      ))}
    </ul>
  );
}
