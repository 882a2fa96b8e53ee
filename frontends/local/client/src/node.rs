//! The handle through which the libraries reach the node and the user.

use nova_local::client::Client;
use nova_local::home::Home;
use nova_local_api::Notes;
use nova_registry::{PullProgress, Puller};

use crate::note::Note;

/// The local node, as one program uses it.
#[derive(Clone)]
pub struct LocalNode {
    home: Home,
    callbacks: Callbacks,
}

/// The functions that keep the user informed. Any thread may call them.
#[derive(Clone, Copy)]
pub struct Callbacks {
    /// Called when the node is slow to do something that is normally quick.
    pub on_delay: fn(),
    /// Called for each note. One operation may repeat a note.
    pub on_note: fn(Note<'_>),
    /// Called with the name of an image that may have to be fetched.
    pub on_pull: fn(&str) -> Box<dyn PullProgress>,
}

impl LocalNode {
    /// Creates a handle, without starting the node.
    pub fn new(home: &Home, callbacks: Callbacks) -> Self {
        Self { home: home.clone(), callbacks }
    }

    /// Returns the state directory.
    pub fn home(&self) -> &Home {
        &self.home
    }

    /// Returns a client of the node's API.
    pub fn client(&self) -> Client {
        Client::new(&self.home, self.callbacks.on_delay)
    }

    /// Returns a puller for the node's image store.
    pub fn puller(&self) -> Puller<'_> {
        Puller::new(&self.home, self.callbacks.on_pull)
    }

    /// Passes a note on to the user.
    pub fn note(&self, note: Note<'_>) {
        (self.callbacks.on_note)(note);
    }

    /// Passes on notes in the form of the node's API.
    pub fn forward(&self, notes: Notes) {
        for text in &notes {
            self.note(Note::Remark(text));
        }
    }
}
