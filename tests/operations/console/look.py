"""Goes through the console in a real browser; see scripts/dashboard-check."""

import asyncio
import os
import sys
import traceback

import actions
import causes
import finding
import first_steps
import history
import incidents
import pictures
import transfers
import troubles
import truth
from playwright.async_api import async_playwright
from stage import BROWSER, Stage

# The tests of a row run one after the other. They wait much, so the rows run together, two for each core.
ROWS = [
    [incidents.of_clients, incidents.of_a_disk, incidents.of_lost_jobs, incidents.of_known_troubles],
    [troubles.of_streams_and_consumers, actions.with_a_file_of_credentials, actions.on_stores, actions.on_limits],
    [history.of_a_deleted_work_queue, history.of_deleted_and_expired_consumers, history.with_markup_in_events],
    [troubles.of_a_cluster, troubles.of_links_and_certificates, troubles.of_logs_and_mirrors, actions.on_blocked_keys],
    [actions.on_streams_and_consumers, actions.of_users_who_may_not, actions.on_unusual_streams, actions.on_a_list_whose_order_changes],
    [first_steps.from_the_readme_to_a_stored_message, first_steps.with_users, first_steps.over_tls, first_steps.behind_a_proxy, first_steps.on_the_monitoring_port],
    [causes.on_three_servers, causes.of_one_name_for_two_servers, causes.on_one_server, causes.with_accounts_of_an_operator],
    [transfers.of_a_keys_history, transfers.of_objects, transfers.of_uploads_that_fail, transfers.of_an_offline_stream],
    [transfers.of_definitions, transfers.of_more_definitions_than_a_page, actions.while_a_server_is_late, first_steps.with_a_login_that_is_late],
    [finding.traces_on_one_server, finding.traces_over_links, finding.in_a_stream, finding.formatted_json, actions.on_a_cluster_that_has_grown],
    [pictures.picture_of_the_topology, pictures.picture_of_seven_servers, pictures.picture_of_500_leaf_nodes, pictures.picture_of_more_pairs_than_fit],
    [pictures.picture_of_a_flow, pictures.picture_of_1000_consumers, pictures.of_whole_names_and_placeholders, pictures.picture_of_servers_that_list_no_links],
    *truth.ROWS,
]


async def faults_of(test, browser):
    stage = Stage(browser)
    try:
        await test(stage)
    except Exception:  # noqa: BLE001
        stage.faults.append(traceback.format_exc(limit=4)[:2500])
    finally:
        try:
            await stage.aclose()
        except Exception:  # noqa: BLE001
            stage.faults.append(f"in the clean-up: {traceback.format_exc(limit=-4)[-2500:]}")
    return stage.faults


async def run(row, browser, turns, failures):
    for test in row:
        if not any(part in test.__name__ for part in sys.argv[4:] or [""]):
            continue
        async with turns:
            faults = await faults_of(test, browser)
        report = f"{test.__module__} {test.__name__}: " + ("\n  ".join(["FAILED", *faults]) if faults else "ok")
        print(report, flush=True)
        if faults:
            failures.append(report)


async def main():
    failures = []
    turns = asyncio.Semaphore(2 * len(os.sched_getaffinity(0)))
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=BROWSER)
        await asyncio.gather(*(run(row, browser, turns, failures) for row in ROWS))
    # The end of a log is often all that is kept.
    if failures:
        print("\nThe failures again:", *failures, sep="\n", flush=True)
    return bool(failures)


sys.exit(asyncio.run(main()))
