//! When the store is asked, and for what.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use nova_daemon::file_watch::EVERY;

use super::plan::{Plan, Round};
use super::question::{Fault, Store};
use super::session::Session;
use super::{Key, Known, State, Vault};
use crate::credentials::{Credential, Value};
use crate::endpoint::table::EndpointTable;
use crate::identity::IdentitySource;

/// Questions that are on their way at a time: a far store answers a full node within a second or two.
const AT_ONCE: usize = 16;
/// A round that takes longer tells what is wrong before its end: with a store that hangs, that is minutes away.
const LONG: Duration = Duration::from_secs(2);

/// Asks for what `endpoints` list, for ever.
pub(super) async fn follow(vault: &Vault, endpoints: &EndpointTable, identity: Arc<dyn IdentitySource>) {
    let store = Store::new(&vault.config);
    let mut session = Session::new(vault.config.login.clone(), identity);
    let mut state = State::clone(&vault.now.load());
    let mut plan = Plan::new(vault.config.refresh, Instant::now());
    loop {
        let wanted = listed(endpoints);
        let mut is_new = state.clean(&wanted, vault.config.max_stale);
        if let Some(round) = plan.next(wanted, &state, Instant::now()) {
            let missed = ask(vault, &store, &mut session, &round, &mut state).await;
            plan.ended(&round, &missed, Instant::now());
            if let Some(renewal) = session.due().filter(|_| state.trouble.is_none()) {
                plan.not_later_than(renewal);
            }
            is_new = true;
        }
        if is_new {
            vault.publish(&state);
        }
        tokio::select! {
            () = tokio::time::sleep(EVERY) => {}
            () = vault.changed.notified() => plan.not_later_than(Instant::now()),
        }
    }
}

/// The credentials that endpoints of this node list.
fn listed(endpoints: &EndpointTable) -> BTreeSet<Key> {
    let mut all = BTreeSet::new();
    for endpoint in endpoints.load().iter() {
        let spec = endpoint.spec();
        all.extend(spec.credentials.iter().map(|name| Key::of(&spec.workload, name)));
    }
    all
}

/// Asks for the credentials of a round, and puts answers in force before the next questions. Returns those of which the store said
/// nothing: what was known of them stays.
async fn ask(vault: &Vault, store: &Store, session: &mut Session, round: &Round, state: &mut State) -> BTreeSet<Key> {
    // A token that cannot be renewed is a trouble too, but used for as long as it counts.
    let of_token = session.refresh(store).await.map_err(told).err();
    if of_token.is_some() && session.token().is_none() {
        state.trouble = of_token;
        return round.keys.iter().cloned().collect();
    }
    let is_known_to_be_there = !round.is_whole && state.trouble.is_none();
    let (began, mut trouble) = (tokio::time::Instant::now(), of_token.clone());
    let (mut silent, mut is_there) = (Vec::new(), false);
    for some in round.keys.chunks(AT_ONCE) {
        let token = session.token();
        let questions = some.iter().map(|key| {
            let path = key.path(&vault.config.path);
            async move { store.read(&path, token).await }
        });
        let answers = join_all(questions).await;
        let mut is_dead = false;
        for (key, answer) in some.iter().zip(answers) {
            match state.take(key, answer) {
                Ok(()) => is_there = true,
                Err(fault) => {
                    is_dead |= matches!(fault, Fault::Token);
                    silent.push((key.clone(), told(fault)));
                }
            }
        }
        let of_store = silent.first().filter(|_| !is_there && !is_known_to_be_there);
        trouble = of_store.map(|(_, problem)| problem.clone()).or_else(|| of_token.clone());
        if began.elapsed() >= LONG {
            state.trouble.clone_from(&trouble);
        }
        vault.publish(state);
        if is_dead && !is_there {
            // Nobody else would get an answer either.
            session.forget();
            break;
        }
    }
    state.trouble = trouble;
    let missed = if is_there {
        silent.iter().map(|(key, _)| key.clone()).collect()
    } else {
        round.keys.iter().cloned().collect()
    };
    if is_there || is_known_to_be_there {
        silent.into_iter().for_each(|(key, problem)| state.silent(&key, problem));
    }
    missed
}

/// Why there was no answer, for the operator.
fn told(fault: Fault) -> String {
    match fault {
        Fault::Away(problem) | Fault::Refused(problem) => problem,
        Fault::Token => {
            "it does not know the supervisor's token any more; write a new one if it is in token_file".to_owned()
        }
        Fault::Unusable(error) => error.to_string(),
    }
}

impl State {
    /// Takes what the store says of one credential. An error says nothing of it.
    fn take(&mut self, key: &Key, answer: Result<Value, Fault>) -> Result<(), Fault> {
        let (before, at) = match self.known.get(key) {
            Some(known) => (known.value.clone(), known.at),
            None => (None, Instant::now()),
        };
        let known = match answer {
            Ok(value) => {
                let value = Some(Arc::new(Credential::new(&key.name, value, before.as_deref())));
                Known { value, at: Instant::now(), is_missing: false, problem: None }
            }
            Err(Fault::Refused(problem)) => {
                Known { value: None, at: Instant::now(), is_missing: true, problem: Some(problem) }
            }
            Err(Fault::Unusable(error)) => {
                let stays = if before.is_some() { "the old value is used for max_stale" } else { "it cannot be used" };
                // This confirms no old value, so that one grows old as if the store were away.
                Known { value: before, at, is_missing: true, problem: Some(format!("{stays}: {error}")) }
            }
            Err(fault) => return Err(fault),
        };
        self.known.insert(key.clone(), known);
        Ok(())
    }

    /// The store answers others, but not about this one.
    pub(super) fn silent(&mut self, key: &Key, problem: String) {
        let nothing = || Known { value: None, at: Instant::now(), is_missing: false, problem: None };
        self.known.entry(key.clone()).or_insert_with(nothing).problem = Some(format!("no answer: {problem}"));
    }
}

#[cfg(test)]
mod tests {
    use nova_proto::ids::{TenantId, WorkloadId};

    use super::super::fake;
    use super::*;
    use crate::identity::{DevCa, DevSource};

    fn key(name: &str) -> Key {
        Key {
            tenant: TenantId::new("t").expect("an id"),
            workload: WorkloadId::new("x").expect("an id"),
            name: name.to_owned(),
        }
    }

    #[tokio::test]
    async fn a_value_is_in_force_while_the_store_still_thinks_about_others() {
        let (_dir, config) = fake::serve(|path| {
            let body = r#"{"data": {"data": {"value": "s3cr3t"}}}"#;
            (!path.ends_with("/slow")).then_some((200, body))
        });
        let (store, vault) = (Store::new(&config), Vault::new(config));
        let identity = DevSource::new(true, DevCa::generate().expect("a CA")).expect("a lab");
        let mut session = Session::new(vault.config.login.clone(), Arc::new(identity));
        let mut asked: Vec<Key> = (0..AT_ONCE).map(|number| key(&format!("quick-{number}"))).collect();
        asked.push(key("slow"));
        let round = Round { keys: asked, is_whole: true };
        let mut state = State::default();
        let first_values = async {
            while vault.now.load().known.len() < AT_ONCE {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            biased;
            () = first_values => {}
            _ = ask(&vault, &store, &mut session, &round, &mut state) => unreachable!("no value before the end"),
        }
    }

    #[tokio::test]
    async fn paths_in_trouble_keep_no_other_workload_from_its_values() {
        let (_dir, config) = fake::serve(|path| {
            let body = r#"{"data": {"data": {"value": "s3cr3t"}}}"#;
            Some(if path.contains("/bad-") { (429, "") } else { (200, body) })
        });
        let (store, vault) = (Store::new(&config), Vault::new(config));
        let identity = DevSource::new(true, DevCa::generate().expect("a CA")).expect("a lab");
        let mut session = Session::new(vault.config.login.clone(), Arc::new(identity));
        // More than are asked for at a time, and before the good one.
        let mut keys: Vec<Key> = (0..2 * AT_ONCE).map(|number| key(&format!("bad-{number:02}"))).collect();
        keys.push(key("good"));
        let (round, mut state) = (Round { keys, is_whole: true }, State::default());
        let missed = ask(&vault, &store, &mut session, &round, &mut state).await;
        assert_eq!((missed.len(), state.trouble.clone()), (2 * AT_ONCE, None));
        assert!(state.known[&key("good")].value.is_some());
        assert!(state.known[&key("bad-00")].problem.is_some() && !state.known[&key("bad-00")].is_missing);
    }

    #[tokio::test(start_paused = true)]
    async fn a_store_that_hangs_is_told_before_it_was_asked_for_everything() {
        let (_dir, config) = fake::serve(|_| None);
        let (store, vault) = (Store::new(&config), Vault::new(config));
        let identity = DevSource::new(true, DevCa::generate().expect("a CA")).expect("a lab");
        let mut session = Session::new(vault.config.login.clone(), Arc::new(identity));
        let keys = (0..2 * AT_ONCE).map(|number| key(&format!("slow-{number}"))).collect();
        let (round, mut state) = (Round { keys, is_whole: true }, State::default());
        let told = async {
            while vault.now.load().trouble.is_none() {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::select! {
            biased;
            () = told => {}
            _ = ask(&vault, &store, &mut session, &round, &mut state) => unreachable!("nobody was told before the end"),
        }
    }

    #[test]
    fn an_answer_that_cannot_be_used_does_not_keep_the_old_value_young() {
        let key = key("db");
        let mut state = State::default();
        let mut take = |text: &str| {
            let answer = Value::parse(text.as_bytes()).map_err(Fault::Unusable);
            assert!(state.take(&key, answer).is_ok());
            state.known[&key].clone()
        };
        let good = take("s3cr3t");
        let bad = take("");
        assert!(bad.value.is_some() && bad.problem.is_some());
        assert_eq!(bad.at, good.at);
        assert!(take("s3cr3t").at > good.at);
    }
}
