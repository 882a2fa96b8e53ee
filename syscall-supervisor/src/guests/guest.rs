//! One guest: its connections, one after the other, and what it asks. All that it can hold up is itself.
//!
//! ```text
//! connection --hello, token--> the conversation; the one before ends
//!                                question --its turn at the rate--> decided --> on record --> answered; then the next is read
//!                                             on a dev node: not allowed --> somebody's word --^   meanwhile the next is read
//! ```

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use nova_daemon::bucket::Bucket;
use nova_daemon::guest::{self, GuestSocket, GuestStream, HelloFailure};
use nova_daemon::unix::UnixStream;
use nova_proto::hello::Kind;
use nova_proto::syscalls::{Answer, Call, HEAD_LEN, Question, READS_LOADERS, parse_head};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, ReadHalf, WriteHalf, split};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::endpoints::Endpoint;
use crate::event::Ruling;
use crate::journal::{Journal, Subject};
use crate::judge::{Judge, NoPlan, reason, refusal};
use crate::tally::Tally;

/// Questions of one guest in a second; beyond, it waits. Building software starts a tenth of that in programs.
const QUESTIONS_PER_SECOND: u64 = 5_000;
/// A longer message counts as several questions.
const BYTES_OF_A_QUESTION: usize = 4 * 1024;
/// What the start of an app counts as: its filter is made anew.
const QUESTIONS_OF_A_START: usize = 50;
/// What a new connection counts as.
const QUESTIONS_OF_A_CONNECTION: u64 = 50;
/// Connections that have yet to say hello.
const GREETINGS: usize = 8;
/// Calls of one guest that wait for people. One more fails at once.
const HELD: usize = 16;
/// A guest that does not read an answer for so long has given up on it: its own deadlines are shorter.
const ANSWER_DEADLINE: Duration = Duration::from_secs(10);

/// A guest, for as long as its endpoint is the same.
pub(crate) struct Guest {
    /// Whose calls these are.
    pub(crate) endpoint: Endpoint,
    /// What is written of them.
    pub(crate) journal: Journal,
    judge: Arc<Judge>,
    tally: Arc<Tally>,
    turns: Bucket,
    open: AtomicUsize,
}

impl Guest {
    /// The guest of an endpoint; it is not connected.
    pub(super) fn new(endpoint: Endpoint, journal: Journal, judge: &Arc<Judge>, tally: &Arc<Tally>) -> Self {
        let (judge, tally) = (Arc::clone(judge), Arc::clone(tally));
        Self { endpoint, journal, judge, tally, turns: Bucket::default(), open: AtomicUsize::new(0) }
    }

    /// Whether a connection of it is open.
    pub(crate) fn is_open(&self) -> bool {
        self.open.load(Ordering::Relaxed) > 0
    }

    /// Talks on the newest connection that has said hello, until no more can arrive.
    pub(super) async fn receive(self: Arc<Self>, mut arriving: mpsc::Receiver<GuestSocket>) {
        let (mut greetings, mut conversation) = (JoinSet::new(), JoinSet::new());
        loop {
            tokio::select! {
                // A panic ends the connection that it was about, and nothing else.
                Some(greeted) = greetings.join_next() => if let Ok(Some(stream)) = greeted {
                    conversation.abort_all();
                    conversation.spawn(Arc::clone(&self).talk(stream));
                },
                Some(_) = conversation.join_next() => {}
                arrived = arriving.recv(), if greetings.len() < GREETINGS => match arrived {
                    Some(socket) => drop(greetings.spawn(Arc::clone(&self).greet(socket))),
                    None => return,
                },
            }
        }
    }

    /// Puts on record that a connection was refused.
    pub(super) fn refuse(&self, reason: &'static str) {
        let subject = Subject::new("connection", refusal(reason));
        self.journal.note(subject, 1, |event| event);
    }

    async fn greet(self: Arc<Self>, socket: GuestSocket) -> Option<GuestStream> {
        tokio::time::sleep(self.turns.take(QUESTIONS_OF_A_CONNECTION, QUESTIONS_PER_SECOND)).await;
        let stream = UnixStream::new(socket).ok()?;
        match guest::receive(stream, self.endpoint.guest.boot_token).await {
            Ok((hello, stream)) if hello.kind == Kind::Syscalls => return Some(stream),
            Ok(_) | Err(HelloFailure::Bad) => self.refuse(reason::BAD_HELLO),
            Err(HelloFailure::Token) => self.refuse(reason::WRONG_TOKEN),
        }
        None
    }

    async fn talk(self: Arc<Self>, stream: GuestStream) {
        let _open = Open::one_more(&self.open);
        let ended = Arc::clone(&self).converse(stream).await;
        // Otherwise the guest has gone, or will come again.
        if ended.is_err_and(|error| error.kind() == io::ErrorKind::InvalidData) {
            self.refuse(reason::BAD_MESSAGE);
        }
    }

    /// Ends when the guest says no more and has all answers, or does not read them.
    async fn converse(self: Arc<Self>, stream: GuestStream) -> io::Result<()> {
        let (from, to) = split(stream);
        // One answer at a time: a guest that reads none is asked for no more questions.
        let (answers, answered) = mpsc::channel(1);
        let listening = async { Ok::<_, io::Error>(self.listen(BufReader::new(from), answers).await) };
        let (ended, ()) = tokio::try_join!(listening, reply(to, answered))?;
        ended
    }

    /// Decides one question after the other; only those that wait for people let others pass.
    async fn listen(
        self: &Arc<Self>,
        mut from: BufReader<ReadHalf<GuestStream>>,
        answers: mpsc::Sender<Answer>,
    ) -> io::Result<()> {
        let bad = |error| io::Error::new(io::ErrorKind::InvalidData, error);
        let (mut message, mut held) = (Vec::new(), JoinSet::new());
        answers.send(READS_LOADERS).await.map_err(|_| io::ErrorKind::BrokenPipe)?;
        loop {
            let mut head = [0; HEAD_LEN];
            from.read_exact(&mut head).await?;
            message.resize(parse_head(head).map_err(bad)?, 0);
            from.read_exact(&mut message).await?;
            let question = Question::decode(&message).map_err(bad)?;
            let is_start = matches!(question, Question::Start { .. });
            let cost = if is_start { QUESTIONS_OF_A_START } else { 1 + message.len() / BYTES_OF_A_QUESTION };
            let turn = self.turns.take(cost as u64, QUESTIONS_PER_SECOND);
            if !turn.is_zero() {
                tokio::time::sleep(turn).await;
            }
            while held.try_join_next().is_some() {}
            let answer = match question {
                Question::Start { id, arch } => Some(self.start(id, arch)),
                Question::Call(call) => {
                    let ruling = self.judge.call(&self.endpoint.app, &call);
                    if self.judge.asks_people(&call, &ruling) && held.len() < HELD {
                        held.spawn(Arc::clone(self).hold(call, ruling, answers.clone()));
                        None
                    } else {
                        Some(self.verdict(&call, ruling))
                    }
                }
                Question::Refused { arch, number, is_unanswered, count } => {
                    self.count_refused((arch, number), is_unanswered, count);
                    None
                }
            };
            if let Some(answer) = answer {
                answers.send(answer).await.map_err(|_| io::ErrorKind::BrokenPipe)?;
            }
        }
    }

    async fn hold(self: Arc<Self>, call: Call, ruling: Ruling, answers: mpsc::Sender<Answer>) {
        let mut held = Undecided { guest: &self, call: &call, ruling };
        held.ruling = self.judge.ask_people(&self.endpoint.app, &call, held.ruling.clone()).await;
        let answer = Answer::Verdict { id: call.id, errno: held.ruling.errno };
        drop(held);
        // The guest may be gone by now.
        let _ = answers.send(answer).await;
    }

    fn start(&self, id: u64, arch: u32) -> Answer {
        let plan = self.judge.start(&self.endpoint.app, arch);
        plan.map_or_else(|refused| self.no_plan(id, refused), |plan| Answer::Plan { id, plan })
    }

    /// Puts a decision on record, and says it.
    fn verdict(&self, call: &Call, ruling: Ruling) -> Answer {
        let answer = Answer::Verdict { id: call.id, errno: ruling.errno };
        self.tell(call, ruling);
        answer
    }

    fn count_refused(&self, call: (u32, u32), is_unanswered: bool, count: u64) {
        let ruling = refusal(if is_unanswered { reason::UNANSWERED } else { reason::REFUSED_IN_GUEST });
        // It says what it likes: no sum may overflow by it.
        let count = count.min(u32::MAX.into());
        self.tally.add(self.endpoint.app.workload.as_str(), call, &ruling, count);
        let subject = Subject { call, ..Subject::new("syscall", ruling) };
        self.journal.note(subject, count, |event| event.numbered(call.0, call.1));
    }

    fn no_plan(&self, id: u64, NoPlan { reason, why }: NoPlan) -> Answer {
        let subject = Subject::new("start", refusal(reason));
        self.journal.note(subject, 1, |event| event);
        Answer::NoPlan { id, why }
    }

    fn tell(&self, call: &Call, ruling: Ruling) {
        let number = (call.arch, call.number);
        self.tally.add(self.endpoint.app.workload.as_str(), number, &ruling, 1);
        self.journal.note(Subject::of(call, ruling), 1, |event| event.about(call));
    }
}

/// A call that waits for people. However its waiting ends, what became of it is put on record: also when its guest stops meanwhile.
struct Undecided<'a> {
    guest: &'a Guest,
    call: &'a Call,
    /// What becomes of it if nobody says a word.
    ruling: Ruling,
}

impl Drop for Undecided<'_> {
    fn drop(&mut self) {
        self.guest.tell(self.call, self.ruling.clone());
    }
}

/// Writes answers until there are no more to come.
async fn reply(mut to: WriteHalf<GuestStream>, mut answers: mpsc::Receiver<Answer>) -> io::Result<()> {
    while let Some(answer) = answers.recv().await {
        let answer = answer.encode();
        let answering = async {
            to.write_all(&answer).await?;
            to.flush().await
        };
        // A failed write does not end the connection: a guest that has exited may have left denials in the receive buffer.
        let _ = tokio::time::timeout(ANSWER_DEADLINE, answering).await?;
    }
    Ok(())
}

/// Counts a connection for as long as it is open.
struct Open<'a>(&'a AtomicUsize);

impl<'a> Open<'a> {
    fn one_more(open: &'a AtomicUsize) -> Self {
        open.fetch_add(1, Ordering::Relaxed);
        Self(open)
    }
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
