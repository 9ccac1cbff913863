// The accounts, the busiest first.

import { at, count, fill, made, Rates, rateText, row } from "./figures.js";
import { ask } from "./questions.js";

const rates = new Rates("acc", 10);

export async function accounts() {
  const page = await ask("accounts", "/dashboard/accounts");
  if (!page) return;
  // The sum comes first. The rates at the top of the page are of another second, and one account
  // could seem to have more traffic than the server.
  const together = { acc: "", ...page.together };
  const rate = rates.read(Date.parse(page.now) / 1000, [together, ...page.accounts]);
  const line = (one, name) => row([
    name, count(one.conns), count(one.num_subscriptions), rateText(rate(one, one => one.received.msgs)), rateText(rate(one, one => one.sent.msgs)),
    [count(one.slow_consumers), one.slow_consumers ? "bad" : ""],
  ]);
  const sum = line(together, [`all ${count(page.total)}`, "left quiet"]);
  fill("account_rows", [...(page.total > 1 ? [sum] : []), ...page.accounts.map(one => line(one, [one.name, "left long"]))]);
  at("accounts_shown").textContent = page.total > page.accounts.length ? `the busiest ${page.accounts.length} of ${count(page.total)}` : "";
  offer(page.accounts.map(one => one.acc));
}

// Offers the accounts for the tree of subjects.
function offer(names) {
  const choice = at("subjects_account");
  const offered = [...choice.options].slice(1).map(option => option.value);
  if (names.length === offered.length && names.every(name => offered.includes(name))) return;
  const chosen = choice.value;
  choice.replaceChildren(choice.options[0], ...names.sort().map(name => {
    const option = made("option", "", name);
    option.value = name;
    return option;
  }));
  choice.value = names.includes(chosen) ? chosen : "";
  at("subjects_account_label").hidden = names.length < 2;
}
