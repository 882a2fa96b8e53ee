use super::*;

/// Checks the size budgets of the futures that are allocated and moved for every connection or request.
pub(crate) fn assert_future_sizes<S: ProxySide>() {
    fn size_of_connection<A, B, C, F>(_: impl Fn(A, B, C) -> F) -> usize {
        size_of::<F>()
    }
    fn size_of_request<A, B, C, D, E, F>(_: impl Fn(A, B, C, D, E) -> F) -> usize {
        size_of::<F>()
    }
    fn size_of_stream<A, B, C, D, E, G, F>(_: impl Fn(A, B, C, D, E, G) -> F) -> usize {
        size_of::<F>()
    }

    let sizes = [
        ("connection", size_of_connection::<&S, _, _, _>(serve), 2048),
        ("HTTP/1 request", size_of_request(h1::handle_request::<S>), 3840),
        ("HTTP/2 request", size_of_stream(stream::serve::<S>), 3840),
    ];

    println!("(future, bytes, budget): {sizes:?}");
    assert!(sizes.iter().all(|(_, size, budget)| size <= budget));
}
