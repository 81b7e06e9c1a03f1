import { useState } from "react";
import type { FormEvent } from "react";
import { Section } from "./section.tsx";
import { whyArguments } from "./flow_text.ts";
import type { Answer, Flow, Step } from "./protocol.ts";
import { getAll } from "./stream.ts";

/** Renders a form that runs `clusterctl why` for a connection. The form is prefilled from the newest flow. */
export function Why({ flow }: { flow: Flow | null }) {
  const [typedEndpoints, setTypedEndpoints] = useState<{ from: string; to: string } | null>(null);
  const [answer, setAnswer] = useState<Answer | { error: string } | "asking" | null>(null);
  const { from, to } = typedEndpoints ?? whyArguments(flow) ?? { from: "", to: "" };

  const submitQuestion = async (event: FormEvent) => {
    event.preventDefault();

    // Pin the submitted endpoints, so that newer flows do not overwrite the form.
    setTypedEndpoints({ from, to });
    setAnswer("asking");
    const path = `why?${new URLSearchParams({ from, to })}`;
    const responses = await getAll<Answer | { error: string }>(path, AbortSignal.timeout(30_000)).catch(
      (error: Error) => [{ error: error.message }],
    );

    setAnswer(responses[0] ?? { error: "clusterctl has sent no answer" });
  };

  return (
    <Section name="Why?">
      <form className="why" onSubmit={submitQuestion}>
        <label>
          From{" "}
          <input
            value={from}
            placeholder="CLUSTER/NAMESPACE/POD"
            onChange={(event) => setTypedEndpoints({ from: event.target.value, to })}
            required
          />
        </label>
        <label>
          To{" "}
          <input
            value={to}
            placeholder="CLUSTER/NAMESPACE/NAME:PORT"
            onChange={(event) => setTypedEndpoints({ from, to: event.target.value })}
            required
          />
        </label>
        <button type="submit" disabled={answer === "asking"}>
          {answer === "asking" ? "Asking the nodes …" : "Explain this connection"}
        </button>
      </form>
      <div role="status">
        {answer &&
          answer !== "asking" &&
          ("error" in answer ? <p className="bad">{answer.error}</p> : <Result answer={answer} />)}
      </div>
    </Section>
  );
}

function Result({ answer }: { answer: Answer }) {
  const steps = [...answer.steps, ...answer.ways.flatMap((way) => way.steps)];
  const obstacle = steps.find((step) => step.obstacle)?.obstacle;
  const title = { true: "✓ The connection is allowed", false: "✕ The connection fails", null: "? A part is unknown" }[
    `${answer.allowed}`
  ];

  return (
    <div className="answer">
      <p className={answer.allowed === false ? "bad" : "good"}>
        <b>{title}</b>
      </p>
      <ol>
        {steps.map((step, index) => (
          <StepRow key={index} step={step} />
        ))}
      </ol>
      {obstacle?.nearest && (
        <p>
          Nearest rule: {obstacle.nearest.policy} allows {obstacle.nearest.allows};{" "}
          {obstacle.nearest.differences.join(", and ")}
        </p>
      )}
      {obstacle?.policy ? (
        <p>
          Print a policy that allows it:{" "}
          <code>
            clusterctl why {answer.from} {answer.to} --policy
          </code>
        </p>
      ) : (
        obstacle?.advice && <p>To repair it: {obstacle.advice}</p>
      )}
      {[...answer.unknown, ...answer.notes].map((note) => (
        <p key={note} className="muted">
          {note}
        </p>
      ))}
    </div>
  );
}

function StepRow({ step: { node, name, text, obstacle } }: { step: Step }) {
  return (
    <li className={obstacle ? "bad" : ""}>
      {obstacle ? "✕" : "✓"} {text}
      <div className="muted">
        {name} at {node}
      </div>
    </li>
  );
}
