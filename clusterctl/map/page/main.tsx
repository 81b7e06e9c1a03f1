import "@xyflow/react/dist/base.css";
import "./style.css";
import { createRoot } from "react-dom/client";
import { App } from "./app.tsx";
import { takeToken } from "./stream.ts";

takeToken();
const page = document.getElementById("page");
if (page) createRoot(page).render(<App />);
