//! Fuzzes the direct HTTP/1.1 path against hyper's. Two supervisors must send, return and record the same.
//!
//! They are separate processes, so the coverage comes from reading the same input in this one.
#![no_main]

use std::cell::RefCell;

use libfuzzer_sys::fuzz_target;
use nova_testkit::differential::{Comparison, Input};

thread_local! {
    static NODES: RefCell<Comparison> = RefCell::new(Comparison::start().with_panic_hook());
}

fuzz_target!(|data: &[u8]| {
    let input = Input::parse(data);
    nova_fuzz::direct::check(input.requests);
    nova_fuzz::direct::check_response(input.response);
    NODES.with_borrow_mut(|nodes| nodes.check(&input));
});
