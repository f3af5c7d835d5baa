// The gateways and their replication progress.

import { make, patch, symbol } from "./dom.js";
import { age, isKnown, number, percent, plural } from "./format.js";
import { table } from "./table.js";

/** Labels for the sources of caller identity. */
const CALLERS = { kernel: "kernel (node agent)", address: "pod address", process: "local process", none: "not identified" };
const ROLES = { Leader: "leads", Follower: "follows" };
/** Seconds without a heartbeat after which a peer counts as unreachable. */
const SILENT = 5;
/** Replication lag, in log entries, at which a gateway counts as behind. */
const BEHIND = 1000;
const DISK_FULL = 0.9;

export function render(main, context) {
  const verdict = make("p.intro");
  const gateways = table("gateways", "Gateways",
    [["Gateway"], ["Role"], ["Store problems"], ["Log", "num"], ["Disk", "num"], ["Caller identity"]]);
  main.append(verdict, gateways.node);

  return () => {
    const all = [...context.state.Gateways.values()].sort((a, b) => (a.Name < b.Name ? -1 : 1));
    const leader = all.find((one) => one.Role === "Leader");
    const silent = all.filter((one) => one.SilentSeconds >= SILENT).length;
    const impaired = all.filter((one) => one.StoreProblems).length;
    patch(verdict, leader ? `${leader.Name} leads: it decides on replicas and starts jobs.`
      : "No gateway leads: asynchronous requests are refused, and nothing is scaled down.",
    silent > 0 && ` ${plural(silent, "gateway")} cannot be reached, so nothing is scaled down.`,
    impaired > 0 && ` The store has a problem on ${plural(impaired, "gateway")}: run “slimfaas store status”.`);
    gateways.show(all.map((one) => row(gateways, one)));
  };
}

function row(gateways, one) {
  const isSilent = one.SilentSeconds >= SILENT;
  const problems = one.StoreProblems?.join(", ").replaceAll("_", " ");
  const state = isSilent || problems ? "Attention" : one.Role in ROLES && !(one.Behind > BEHIND) ? "Awake" : "Starting";
  const log = one.Behind > 0 ? `${number(one.Behind)} behind` : isKnown(one.Log) ? number(one.Log) : "–";
  return gateways.row({ key: one.Name },
    [symbol(state, state), one.Name, one.IsSelf && make("span.tag", "serves this page")],
    isSilent ? make("span.bad", `silent for ${age(one.SilentSeconds)}`) : ROLES[one.Role] ?? "starting",
    problems ? make("span.bad", problems) : "–", log,
    one.DiskUsed > DISK_FULL ? make("span.bad", percent(one.DiskUsed)) : percent(one.DiskUsed), CALLERS[one.Callers] ?? "–");
}
