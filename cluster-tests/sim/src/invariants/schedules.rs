//! Each time at which a schedule is due triggers exactly one action. If the overlap policy
//! requires it, the actions run in order and do not overlap.

use std::collections::BTreeMap;
use std::str::FromStr;

use bristlecone_proto::temporal::api::enums::v1::{EventType, ScheduleOverlapPolicy as Policy};
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use prost_types::Timestamp;

use crate::ledger::Observed;
use crate::schedules::{PREFIX, ScheduleRequests, Span};
use crate::world::World;

/// Tolerance for the leader's clock skew and for the truncation of times in workflow ids to seconds.
const SLACK_MS: i64 = 2_000;

/// Compares the runs that each schedule started with the requests made to it.
pub fn check(world: &World, histories: &BTreeMap<String, Vec<HistoryEvent>>) {
    let mut wrong = Vec::new();
    {
        let known = world.ledger.known.lock();
        for (id, requests) in &known.schedules {
            let runs = runs_by_time(&known, id, histories.keys());
            counts(id, requests, &runs, &mut wrong);
            wrong.extend(missing(id, requests, requests.decided, &runs));
            if requests.policy != Policy::AllowAll {
                order(id, requests, &runs, histories, &known, &mut wrong);
            }
            world.counters.add("scheduled time acted on", runs.len() as u64);
        }
    }
    for what in wrong {
        world.report_violation(what);
    }
}

/// Returns whether a run has been observed for every trigger and backfill of a schedule, and for the times before the
/// Unix second `decided` at which it must act.
pub fn has_acted(known: &Observed, id: &str, decided: Option<i64>) -> bool {
    let runs = runs_by_time(known, id, known.runs.keys());
    missing(id, &known.schedules[id], decided, &runs).is_empty()
}

/// Returns the runs that a schedule started, keyed by the Unix second in their workflow ids.
fn runs_by_time<'a>(known: &Observed, id: &str, all: impl Iterator<Item = &'a String>) -> BTreeMap<i64, Vec<&'a str>> {
    let mut runs: BTreeMap<i64, Vec<&str>> = BTreeMap::new();
    for run_id in all {
        let workflow_id = known.runs.get(run_id).map_or_default(|run| run.workflow_id.as_str());
        let time = workflow_id.strip_prefix(id).and_then(|rest| rest.strip_prefix('-'));
        if let Some(time) = time.and_then(|time| Timestamp::from_str(time).ok()) {
            runs.entry(time.seconds).or_default().push(run_id);
        }
    }
    runs
}

/// Returns whether the span may cover `second`, allowing for clock skew.
fn may_cover(span: &Span, second: i64) -> bool {
    span.from - SLACK_MS <= second * 1_000 && second * 1_000 <= span.to.saturating_add(SLACK_MS)
}

/// Returns whether the span covers `second` regardless of clock skew.
fn must_cover(span: &Span, second: i64) -> bool {
    span.from + SLACK_MS < second * 1_000 && second * 1_000 < span.to - SLACK_MS
}

/// Returns whether the schedule's spec allows an action at `second`.
fn is_due(requests: &ScheduleRequests, second: i64) -> bool {
    let life = Span {
        from: requests.created.from,
        to: requests.deleted.map_or(i64::MAX, |deleted| deleted.to),
    };
    let paused = requests.paused.iter().any(|span| must_cover(span, second));
    second % requests.every_s == 0 && may_cover(&life, second) && !paused
}

fn counts(id: &str, requests: &ScheduleRequests, runs: &BTreeMap<i64, Vec<&str>>, wrong: &mut Vec<String>) {
    for (second, runs) in runs {
        let triggers = requests.triggers.iter().filter(|span| may_cover(span, *second)).count();
        let backfill = requests
            .backfill
            .as_ref()
            .is_some_and(|(times, _)| times.contains(second));
        let most = triggers + usize::from(is_due(requests, *second)) + usize::from(backfill);
        if runs.len() > most {
            wrong.push(format!(
                "exactly-once: schedule {id} acted {} times for {second}, expected at most {most}",
                runs.len()
            ));
        }
    }
}

/// Describes the required actions that have no run. Of the due times, only those before `decided` are required.
fn missing(
    id: &str,
    requests: &ScheduleRequests,
    decided: Option<i64>,
    runs: &BTreeMap<i64, Vec<&str>>,
) -> Vec<String> {
    let mut wrong = Vec::new();
    let mut report_missed =
        |second: i64, what: &str| wrong.push(format!("liveness: schedule {id} missed {what} {second}"));
    // Pausing a schedule drops its buffered actions.
    let runs_every_action = match requests.policy {
        Policy::AllowAll => true,
        Policy::BufferAll => requests.possibly_paused.is_empty(),
        _ => false,
    };
    if runs_every_action && let Some(decided) = decided {
        let first = (requests.created.to.saturating_add(SLACK_MS) / 1_000) / requests.every_s + 1;
        let times = (first..)
            .map(|number| number * requests.every_s)
            .take_while(|second| *second < decided);
        let paused = |second: &i64| requests.possibly_paused.iter().any(|span| may_cover(span, *second));
        for second in times.filter(|second| !paused(second) && !runs.contains_key(second)) {
            report_missed(second, "the time");
        }
    }
    if let Some((times, true)) = &requests.backfill {
        for second in times.iter().filter(|second| !runs.contains_key(second)) {
            report_missed(*second, "the backfill time");
        }
    }
    for trigger in requests.triggers.iter().filter(|trigger| trigger.to < i64::MAX) {
        if !runs.keys().any(|second| may_cover(trigger, *second)) {
            report_missed(trigger.from / 1_000, "the trigger at");
        }
    }
    wrong
}

/// Checks that no action starts before the previous one has finished, for policies that buffer or skip actions.
fn order(
    id: &str,
    requests: &ScheduleRequests,
    runs: &BTreeMap<i64, Vec<&str>>,
    histories: &BTreeMap<String, Vec<HistoryEvent>>,
    known: &Observed,
    wrong: &mut Vec<String>,
) {
    // Triggers and backfills are allowed to overlap.
    let own = runs.iter().filter(|(second, _)| {
        is_due(requests, **second) && !requests.triggers.iter().any(|span| may_cover(span, **second))
    });
    let own: Vec<(&i64, &str)> = own
        .filter_map(|(second, runs)| Some((second, *runs.first()?)))
        .collect();
    for pair in own.windows(2) {
        let [(first, one), (second, other)] = pair else {
            continue;
        };
        // It is an overlap if the later run was observed before the earlier run's final completion was sent.
        let begun = known.runs.get(*other).and_then(|run| run.observed.get(&1));
        let last = histories.get(*one).and_then(|events| {
            let started = events
                .iter()
                .rev()
                .find(|event| event.event_type() == EventType::WorkflowTaskStarted);
            started.map(|event| event.event_id)
        });
        let ended = last.and_then(|last| known.sent.get(&(one.to_string(), last)));
        if let (Some(begun), Some(ended)) = (begun, ended)
            && begun < ended
        {
            wrong.push(format!(
                "exactly-once: schedule {id} started {second} while {first} ran, despite {:?}",
                requests.policy
            ));
        }
    }
}

/// Returns whether a schedule started the workflow.
pub fn is_scheduled(workflow_id: &str) -> bool {
    workflow_id.starts_with(PREFIX)
}
