//! Fuzzes the lookup of a user in an image's `passwd` and `group` files. No ID may be -1, which would keep root's.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nova_relay::init::container::user::User;

fuzz_target!(|data: &[u8]| {
    let text = String::from_utf8_lossy(data);
    let mut parts = text.splitn(3, '\0');
    let [spec, passwd, group] = std::array::from_fn(|_| parts.next().unwrap_or_default());
    if let Ok(user) = User::resolve(spec, passwd, group) {
        assert!(user.uid != u32::MAX && !user.groups.contains(&u32::MAX));
        assert!(user.groups.contains(&user.gid) && !user.home.is_empty());
    }
});
