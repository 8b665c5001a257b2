//! Script commands for imports. A script has two clusters, and imports into the one that it is using.
//!
//! - `switch-cluster [held]`: uses the other cluster from now on. `held` holds its namespace.
//! - `import [run=r1] [restore] [from=5] [until=9] [mark=m1] [number=2]`: imports a run. With `until`, more is to
//!   follow from that event on. `keep=i1` remembers the input, and `again=i1` repeats it. `without=3` leaves out an
//!   event, and `alter=3` makes an event refer to nothing.
//! - `import-schedule s processed=60s [restore]`: imports a schedule, without its paused state.
//! - `remove-copy run=r1`, `discard-import run=r1`, `inspect-import [run=r1]`
//! - `mark [proxy] [run=r1]`, `read-mark m1`, `clear-mark m1`
//!
//! The word `unsigned` makes a worker's response use the token of the cluster that a task was imported from.

use std::collections::BTreeMap;

use bristlecone_proto::EntityKind;
use bristlecone_proto::entity::input::Kind;
use bristlecone_proto::entity::{
    AddDirtyMarker, ClearDirtyMarker, Import, ImportRun, ImportSchedule, InspectImport, WorkflowTaskToken, import,
    reply,
};
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::time::timestamp;

use super::{Commands, Line, entity_of};
use crate::shell::{START, Shell, of};

/// The state of a script's imports.
#[derive(Debug, Default)]
pub struct Imports {
    other: Option<Shell>,
    inputs: BTreeMap<String, Kind>,
    counters: BTreeMap<String, u64>,
}

impl Commands {
    pub fn switch_cluster(&mut self, line: &Line) -> String {
        let mut next = self
            .imports
            .other
            .take()
            .unwrap_or_else(|| self.shell.another_cluster());
        next.now = self.shell.now;
        next.namespace.is_held = line.has("held");
        self.imports.other = Some(std::mem::replace(&mut self.shell, next));
        "switched\n".into()
    }

    pub fn read_mark(&mut self, line: &Line) -> String {
        let record = self
            .shell
            .entity(&entity_of(line))
            .and_then(|entity| entity.record.as_ref());
        let mark = record
            .and_then(|record| record.dirty_marker.as_ref())
            .expect("a marked entity");
        self.imports.counters.insert(line.arg().into(), mark.counter);
        "read\n".into()
    }

    pub fn import_input(&mut self, line: &Line) -> Option<Kind> {
        let run_id = self.names.id(&line.or("run", ""));
        let kind = match line.name() {
            "inspect-import" => return Some(Kind::InspectImport(InspectImport { run_id })),
            "mark" => {
                return Some(Kind::AddDirtyMarker(AddDirtyMarker {
                    run_ids: vec![run_id],
                    is_from_proxy: line.has("proxy"),
                }));
            }
            "clear-mark" => {
                let counter = self.imports.counters[line.arg()];
                return Some(Kind::ClearDirtyMarker(ClearDirtyMarker {
                    counter,
                    ..ClearDirtyMarker::default()
                }));
            }
            "import" if line.value("again").is_some() => {
                return Some(self.imports.inputs[&line.or("again", "")].clone());
            }
            "import" => import::Kind::Run(self.exported_run(line, &run_id).into()),
            "import-schedule" => import::Kind::Schedule(self.exported_schedule(line).into()),
            "remove-copy" => import::Kind::Remove(run_id),
            "discard-import" => import::Kind::Discard(run_id),
            _ => return None,
        };
        let import = Import {
            id: line.number("number").unwrap_or(1).unsigned_abs(),
            is_copy: !line.has("restore"),
            marker_counter: line.value("mark").map_or(0, |name| self.imports.counters[name]),
            kind: Some(kind),
        };
        let input = Kind::Import(import.into());
        self.imports.inputs.insert(line.or("keep", ""), input.clone());
        Some(input)
    }

    fn exported_run(&self, line: &Line, run_id: &str) -> ImportRun {
        let source = self.imports.other.as_ref().expect("another cluster");
        let mut run = source.export(&entity_of(line), run_id, line.number("from").unwrap_or(1));
        let until = line.number("until");
        if until.is_some() {
            run.state = None;
        }
        for batch in &mut run.batches {
            batch.events.retain(|event| {
                event.event_id < until.unwrap_or(i64::MAX) && Some(event.event_id) != line.number("without")
            });
            for event in batch
                .events
                .iter_mut()
                .filter(|event| Some(event.event_id) == line.number("alter"))
            {
                match &mut event.attributes {
                    Some(Attributes::TimerFiredEventAttributes(fired)) => fired.started_event_id += 100,
                    _ => event.attributes = None,
                }
            }
        }
        run
    }

    fn exported_schedule(&mut self, line: &Line) -> ImportSchedule {
        let source = self.imports.other.as_mut().expect("another cluster");
        let id = EntityKind::Schedule.encode(line.arg());
        let Some(reply::Kind::Schedule(described)) = source
            .send(&id, of(Kind::DescribeSchedule(Default::default())))
            .reply
            .kind
        else {
            panic!("no such schedule: {line:?}");
        };
        let stored = source
            .entity(&id)
            .and_then(|entity| entity.schedule.clone())
            .expect("a described schedule");
        let mut description = described.response.unwrap_or_default();
        let state = description
            .schedule
            .get_or_insert_default()
            .state
            .get_or_insert_default();
        state.paused = false;
        state.notes = String::new();
        ImportSchedule {
            description: Some(description),
            cutover_delay: None,
            processed: line.nanos("processed").map(|nanos| timestamp(START + nanos)),
            buffered: stored.head.buffered.clone(),
            backfills: stored.head.backfills.clone(),
            result: Some((*stored.result).clone()),
        }
    }

    /// Returns the token of the named poll.
    pub fn task_token(&self, line: &Line) -> Option<WorkflowTaskToken> {
        let mut token = self.tasks.get(line.arg()).cloned()?;
        if line.has("unsigned") {
            token.imported_started_event_id = token.started_event.take()?.event_id;
        }
        Some(token)
    }
}
