//! Marks the archived runs whose close was undone by a restore from backup.
//!
//! A restored cluster shares the archive of its source cluster. The source may have archived runs that closed after the
//! restore point, although in the restored cluster they are still open or never existed. Their records are kept,
//! because they are the only evidence of what happened in that period. Readers see them with an added memo field.
//!
//! A *timeline* is a random number that a cluster gets when it is restored. Each record has the timeline of the cluster
//! that archived it.

use bristlecone_proto::record::Restore;
use bristlecone_proto::temporal::api::common::v1::Payload;
use bristlecone_proto::time::nanos;
use serde_json::json;

use super::Record;

/// The memo field that marks a run whose close was undone. Its value is the time that the cluster was restored to.
const MEMO_FIELD: &str = "BristleconeDiscardedByRestoreTo";
/// The time of a point is rounded down to this.
const POINT_PRECISION_NANOS: i64 = 1_000_000;

/// Adds a memo field to the record if `latest`, or a restore before it, went back to before the run's close.
pub fn mark_if_discarded(record: &mut Record, latest: &Restore) {
    let Some(visibility) = &mut record.visibility else {
        return;
    };
    let closed = visibility
        .close_time
        .as_ref()
        .map_or(0, nanos)
        .saturating_sub(visibility.close_time_offset);
    let newest_first = std::iter::once(latest).chain(latest.earlier.iter().rev());
    let discarding = newest_first
        .take_while(|restore| restore.timeline != record.timeline)
        .find_map(|restore| {
            // A restore undid only the closes between its point and its resumption.
            let point = restore.point_time?;
            let resumed = restore.resumed.as_ref().map_or(i64::MAX, nanos);
            (nanos(&point) + POINT_PRECISION_NANOS..resumed)
                .contains(&closed)
                .then_some(point)
        });
    if let Some(point) = discarding {
        let metadata = [("encoding".into(), "json/plain".into())].into();
        let time = Payload {
            metadata,
            data: json!(point.to_string()).to_string().into(),
            ..Payload::default()
        };
        visibility
            .memo
            .get_or_insert_default()
            .fields
            .insert(MEMO_FIELD.into(), time);
    }
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::record::Visibility;
    use bristlecone_proto::time::timestamp;

    use super::*;

    #[test]
    fn each_restore_discards_what_earlier_timelines_closed_after_its_point() {
        let at = |seconds: i64| Some(timestamp(seconds * 1_000_000_000));
        let restore = |timeline, point, resumed| Restore {
            timeline,
            point_time: at(point),
            resumed: at(resumed),
            ..Restore::default()
        };
        let latest = Restore {
            earlier: vec![restore(1, 10, 20)],
            ..restore(2, 30, 40)
        };
        let is_marked = |(timeline, closed)| {
            let visibility = Some(Visibility {
                close_time: at(closed),
                ..Visibility::default()
            });
            let mut record = Record {
                visibility,
                timeline,
                ..Record::default()
            };
            mark_if_discarded(&mut record, &latest);
            record.visibility.is_some_and(|visibility| visibility.memo.is_some())
        };
        assert_eq!([(0, 15), (1, 35), (9, 35)].map(is_marked), [true; 3]);
        assert_eq!(
            [(0, 10), (1, 15), (2, 15), (0, 25), (2, 35), (2, 45)].map(is_marked),
            [false; 6]
        );
    }
}
