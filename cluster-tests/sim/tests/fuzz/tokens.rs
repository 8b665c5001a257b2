//! Fuzzes task and page tokens. A token must be accepted only if it is unmodified and is decoded as its original type.

use std::collections::BTreeSet;
use std::fmt::Debug;

use bristlecone_base::token::{ActivityChangeToken, BadToken, ListPageToken, NamePageToken, Token, Tokens};
use bristlecone_proto::entity::{ActivityTaskToken, HistoryPageToken, QueryTaskToken, WorkflowTaskToken};
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;

use crate::target::{Target, Verdict};

fn corpus(tokens: &Tokens) -> Vec<Vec<u8>> {
    let namespace_id = "32049b68-7872-4094-8e63-d0dd59896a83";
    let run_id = "01a2ce8b-f245-7d1c-a1a2-96b94cd5b853";
    let started = HistoryEvent {
        event_id: 3,
        task_id: 9,
        ..HistoryEvent::default()
    };
    let sealed = [
        tokens.seal(&WorkflowTaskToken {
            namespace_id: namespace_id.into(),
            workflow_id: "order".into(),
            run_id: run_id.into(),
            started_event: Some(started),
            ..WorkflowTaskToken::default()
        }),
        tokens.seal(&ActivityTaskToken {
            workflow_id: "order".into(),
            attempt: 2,
            ..ActivityTaskToken::default()
        }),
        tokens.seal(&QueryTaskToken::default()),
        tokens.seal(&HistoryPageToken {
            run_id: run_id.into(),
            ..HistoryPageToken::default()
        }),
        tokens.seal(&ListPageToken {
            after: vec![1, 2, 3].into(),
            namespace_id: namespace_id.into(),
            query_hash: u64::MAX,
            now: Some(1),
        }),
        tokens.seal(&NamePageToken {
            after: "default".into(),
            namespace_id: String::new(),
        }),
        tokens.seal(&ActivityChangeToken {
            activity_id: "a".into(),
            transitions: 7,
            ..ActivityChangeToken::default()
        }),
    ];
    sealed.iter().map(|token| token.to_vec()).collect()
}

fn opened<T: Token + Debug>(tokens: &Tokens, input: &[u8]) -> Option<u8> {
    match tokens.open::<T>(input) {
        Ok(token) => {
            assert_eq!(tokens.seal(&token), input, "{token:?}");
            Some(T::KIND)
        }
        Err(BadToken) => None,
    }
}

#[test]
fn tokens() {
    let tokens = Tokens::new(b"a cluster's key");
    let corpus = corpus(&tokens);
    let known: BTreeSet<Vec<u8>> = corpus.iter().cloned().collect();
    let target = Target {
        name: "tokens",
        corpus,
        dictionary: &[],
        inputs: 30_000,
        bytes: 64 << 10,
    };
    target.run(|input| {
        let kinds = [
            opened::<WorkflowTaskToken>(&tokens, input),
            opened::<ActivityTaskToken>(&tokens, input),
            opened::<QueryTaskToken>(&tokens, input),
            opened::<HistoryPageToken>(&tokens, input),
            opened::<ListPageToken>(&tokens, input),
            opened::<NamePageToken>(&tokens, input),
            opened::<ActivityChangeToken>(&tokens, input),
        ];
        let kinds: Vec<u8> = kinds.into_iter().flatten().collect();
        assert_eq!(kinds.len(), usize::from(known.contains(input)), "opened as {kinds:?}");
        match kinds.first() {
            Some(kind) => Verdict::Accepted(char::from(b'a' + kind).to_string()),
            None => Verdict::Rejected(String::new()),
        }
    });
}
