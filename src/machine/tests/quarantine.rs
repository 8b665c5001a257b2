//! A quarantined entity rejects all inputs until an operator releases or deletes it.

use bristlecone_machine::context::NamespaceLookup;
use bristlecone_machine::{Entity, Input, Limits, Namespace, Row, StepContext, step};
use bristlecone_proto::entity::{EntityId, Release, Wake, input, reply};
use bristlecone_proto::record;

#[derive(Debug)]
struct NoNamespaces;

impl NamespaceLookup for NoNamespaces {
    fn id_of(&self, _: &str) -> Option<String> {
        None
    }
}

#[test]
fn rejects_inputs_until_released() {
    let (limits, namespace) = (Limits::default(), Namespace::default());
    let ctx = StepContext {
        now: 1,
        seed: 1,
        limits: &limits,
        namespace: &namespace,
        namespaces: &NoNamespaces,
        caller_timeout_ms: 0,
        schedule_starts_max: usize::MAX,
        feature_level: bristlecone_proto::FEATURE_LEVEL_MAX,
    };
    let mut entity = Entity::new(EntityId { encoded_id: "wf".into(), ..EntityId::default() });
    entity.record = Some(record::Entity {
        current_run_id: "run".into(),
        quarantined: "event ids".into(),
        ..record::Entity::default()
    });
    let rejected = step(&entity, &of(input::Kind::Wake(Wake {})), &ctx);
    let Some(reply::Kind::Rejected(rejection)) = rejected.reply.kind else { panic!("expected a rejection") };
    assert_eq!((rejection.code, rejection.message.as_str()), (9, "the workflow is quarantined: event ids"));
    assert!(rejected.next.is_none());

    let released = step(&entity, &of(input::Kind::Release(Release {})), &ctx);
    let [Row::Entity(Some(record))] = released.rows.as_slice() else { panic!("one row: {:?}", released.rows) };
    assert_eq!(record.quarantined, "");
    let next = released.next.expect("the entity changed");
    assert!(step(&next, &of(input::Kind::Release(Release {})), &ctx).next.is_none());
}

fn of(kind: input::Kind) -> Input {
    Input { kind: Some(kind), origin: None }
}
