//! The in-memory state of a running export. Its position is saved with each progress report, so that the next
//! metadata leader can continue from there.
//!
//! The *pause* is the time in which client calls wait for the export. The *first pass* copies the closed runs before
//! applications are affected.

use std::collections::BTreeMap;
use std::time::Duration;

use bristlecone_proto::migration::export_position::Note;
use bristlecone_proto::migration::{ExportPosition, Migration, Options, Phase, Progress};
use bristlecone_proto::node::scan_runs::Cursor;
use bristlecone_proto::record::Namespace;
use tokio::time::Instant;

use super::blockers::{self, Lasting};
use super::quiesce_time;

/// How many times an export ends its pause early because a workflow task or a message is slow. After that, it stays
/// paused and waits for them.
const RELEASES_MAX: u32 = 2;

#[derive(Default)]
pub(super) struct State {
    /// By slot: how far the closed runs have been copied.
    pub closed: BTreeMap<u32, Cursor>,
    pub progress: Progress,
    /// A description of the blockers that the latest check has found.
    pub blockers: Option<String>,
    /// The notes for the operator, by subject.
    pub notes: BTreeMap<String, Note>,
    /// The settings that were last copied to Temporal.
    pub copied_settings: Option<Namespace>,
    /// The earliest time at which a copied run with an open parent or child times out, and its workflow id.
    pub family_timeout: Option<(i64, String)>,
    /// The run count and the notes from before the first open run was copied. Every attempt at copying the open runs
    /// starts from these values.
    before_open_runs: Option<(u64, BTreeMap<String, Note>)>,
    /// The workflow tasks and messages that the pause is waiting for.
    lasting: Lasting,
    /// How many times the pause was ended early because the work in `lasting` took too long.
    releases: u32,
    /// How long the pause takes at least.
    pub shortest_pause: Duration,
}

impl State {
    /// Continues at the position that an earlier leader has reported.
    pub fn resume(migration: &Migration) -> Self {
        let Some(position) = migration
            .progress
            .as_ref()
            .and_then(|progress| progress.export_position.clone())
        else {
            return Self::default();
        };
        let is_first_pass_done = migration.phase() != Phase::ExportCopying;
        let cursor = |time: &i64| Cursor {
            time: *time,
            run_ids: Vec::new(),
        };
        Self {
            closed: (0..).zip(position.copied_before.iter().map(cursor)).collect(),
            notes: position.notes.clone(),
            progress: Progress {
                runs_total: migration.progress.as_ref().map_or(0, |progress| progress.runs_total),
                runs_copied: position.runs_copied,
                is_first_pass_done,
                export_position: Some(position),
                ..Progress::default()
            },
            ..Self::default()
        }
    }

    /// Returns the next phase when the pause is waiting for the blockers in `found`, which `reason` describes. If a
    /// blocker has lasted too long, the export returns to `ExportCopying`, so that clients are served until the blocker
    /// ends. That happens at most `RELEASES_MAX` times.
    pub fn keep_waiting(
        &mut self,
        found: &[blockers::Blocker],
        reason: String,
        options: Options,
        now: Instant,
    ) -> Phase {
        self.blockers = Some(reason);
        self.lasting.update(found, options, now);
        let lasting = now
            .checked_sub(quiesce_time(options))
            .and_then(|time| self.lasting.describe_since(time));
        if lasting.is_none() || self.releases >= RELEASES_MAX {
            return Phase::ExportQuiescing;
        }
        self.lasting = Lasting::default();
        self.releases += 1;
        Phase::ExportCopying
    }

    /// Discards what an earlier attempt at the open runs has counted.
    pub fn begin_open_runs(&mut self) {
        let before = self
            .before_open_runs
            .get_or_insert_with(|| (self.progress.runs_copied, self.notes.clone()));
        (self.progress.runs_copied, self.notes) = before.clone();
        self.progress.schedules_copied = 0;
    }

    /// Saves the cursors in the reported progress, so that the next leader can continue from them. Does nothing after
    /// the first pass, because from then on the run count includes open runs.
    pub fn save_position(&mut self) {
        if self.progress.is_first_pass_done {
            return;
        }
        let Some(last) = self.closed.keys().next_back() else {
            return;
        };
        let time = |slot| self.closed.get(&slot).map_or(0, |cursor| cursor.time);
        // Only each cursor's time is saved, because its run ids would make the record too large. The next leader
        // compares and counts those runs again, so they are subtracted from the saved count.
        let repeated = self.closed.values().map(|cursor| cursor.run_ids.len() as u64).sum();
        self.progress.export_position = Some(ExportPosition {
            copied_before: (0..=*last).map(time).collect(),
            runs_copied: self.progress.runs_copied.saturating_sub(repeated),
            notes: self.notes.clone(),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::export::QUIESCE_TIME_MIN;

    #[test]
    fn the_next_leader_continues_at_the_reported_position() {
        let mut state = State::default();
        for (slot, time, run_id) in [(2, 10, "a"), (2, 20, "b"), (0, 5, "c")] {
            state.closed.entry(slot).or_default().advance(time, run_id.into());
            state.progress.runs_copied += 1;
        }
        state.notes.insert(
            "closed runs".into(),
            Note {
                message: "are not copied".into(),
                count: 7,
            },
        );
        state.save_position();
        // An open run, which the next leader copies again.
        state.progress.is_first_pass_done = true;
        state.progress.runs_copied = 4;
        state.save_position();

        let resumed = State::resume(&Migration {
            progress: Some(state.progress),
            ..Migration::default()
        });
        assert!(resumed.closed.values().map(|cursor| cursor.time).eq([5, 0, 20]));
        assert_eq!(
            (resumed.progress.runs_copied, resumed.notes),
            (1, state.notes),
            "b and c are compared again"
        );
    }

    #[test]
    fn clients_are_released_if_one_workflow_task_keeps_them_waiting() {
        let task = [blockers::Blocker {
            kind: blockers::Kind::RunningWorkflowTask.into(),
            ..Default::default()
        }];
        let mut state = State::default();
        let began = Instant::now();
        let mut phase_at = |time| state.keep_waiting(&task, String::new(), Options::default(), time);
        for expected in [Phase::ExportCopying, Phase::ExportCopying, Phase::ExportQuiescing] {
            assert_eq!(
                [phase_at(began), phase_at(began + QUIESCE_TIME_MIN)],
                [Phase::ExportQuiescing, expected]
            );
        }
    }
}
