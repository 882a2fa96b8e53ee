//! Resolves `user[:group]` in the container's `/etc/passwd` and `/etc/group`, as Docker does.

use std::path::Path;

use nova_linux::root_dir::RootDir;

/// Largest accepted ID. In particular, `setresuid(2)` treats `u32::MAX` as "leave unchanged", which would mean root.
const MAX_ID: u32 = i32::MAX.cast_unsigned();

/// The identity of a process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    pub uid: u32,
    pub gid: u32,
    /// Supplementary groups, including `gid`.
    pub groups: Vec<u32>,
    pub home: String,
}

/// A name is not in the container's files.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UserError {
    #[error("user {0:?} is not in the image's /etc/passwd: use an existing name or a numeric ID")]
    User(String),
    #[error("group {0:?} is not in the image's /etc/group: use an existing name or a numeric ID")]
    Group(String),
}

impl User {
    /// Resolves `spec` with the files in `root`.
    pub(super) fn find(spec: Option<&str>, root: &RootDir) -> Result<Self, UserError> {
        let read = |path| String::from_utf8_lossy(&root.read(Path::new(path)).unwrap_or_default()).into_owned();
        Self::resolve(spec.unwrap_or_default(), &read("/etc/passwd"), &read("/etc/group"))
    }

    /// Adds supplementary groups, by name or number.
    pub(super) fn add_groups(&mut self, groups: &[String], root: &RootDir) -> Result<(), UserError> {
        for group in groups.iter().filter(|group| !group.is_empty()) {
            let gid = Self::find(Some(&format!(":{group}")), root)?.gid;
            if !self.groups.contains(&gid) {
                self.groups.push(gid);
            }
        }
        Ok(())
    }

    /// Resolves `spec`. An empty user is root, and numeric IDs need no entry. An explicit group replaces the user's
    /// supplementary groups.
    pub fn resolve(spec: &str, passwd: &str, group_file: &str) -> Result<Self, UserError> {
        let (user, group) = spec.split_once(':').unwrap_or((spec, ""));
        let numeric = if user.is_empty() { Some(0) } else { parse_id(user) };
        let mut accounts = rows(passwd).filter_map(|row| match row[..] {
            [name, _, uid, gid, ..] => Some((name, parse_id(uid)?, parse_id(gid)?, row.get(5).copied().unwrap_or(""))),
            _ => None,
        });
        let account = accounts.find(|(name, uid, ..)| numeric.map_or(*name == user, |id| id == *uid));
        let account = account.or(numeric.map(|uid| ("", uid, 0, "")));
        let (name, uid, primary_gid, home) = account.ok_or_else(|| UserError::User(user.to_owned()))?;

        let mut entries = rows(group_file).filter_map(|row| match row[..] {
            [name, _, gid, ..] => Some((name, parse_id(gid)?, row.get(3).copied().unwrap_or(""))),
            _ => None,
        });
        let (gid, mut groups) = if group.is_empty() {
            let is_member = |members: &str| !name.is_empty() && members.split(',').any(|member| member == name);
            (primary_gid, entries.filter(|(.., members)| is_member(members)).map(|(_, gid, _)| gid).collect())
        } else {
            let gid = parse_id(group).or_else(|| entries.find(|(name, ..)| *name == group).map(|(_, gid, _)| gid));
            (gid.ok_or_else(|| UserError::Group(group.to_owned()))?, Vec::new())
        };
        groups.push(gid);
        groups.sort_unstable();
        groups.dedup();
        Ok(Self { uid, gid, groups, home: if home.is_empty() { "/" } else { home }.to_owned() })
    }
}

fn rows(file: &str) -> impl Iterator<Item = Vec<&str>> {
    file.lines().map(str::trim).filter(|line| !line.starts_with('#')).map(|line| line.splitn(7, ':').collect())
}

fn parse_id(text: &str) -> Option<u32> {
    text.parse().ok().filter(|id| *id <= MAX_ID)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str = "root:x:0:0::/root:/bin/sh\nbroken\nweb:x:33:34::/var/www:\nall:x:4294967295:1:::\n";
    const GROUP: &str = "root:x:0:\nssl:x:101:db,web\nwebmin:x:102:webmin\n";

    #[test]
    fn resolves_names_and_numbers() {
        for (spec, uid, gid, groups, home) in [
            ("", 0, 0, &[0][..], "/root"),
            ("web", 33, 34, &[34, 101], "/var/www"),
            ("33", 33, 34, &[34, 101], "/var/www"),
            ("web:webmin", 33, 102, &[102], "/var/www"),
            ("1000", 1000, 0, &[0], "/"),
            ("1000:7", 1000, 7, &[7], "/"),
        ] {
            let expected = User { uid, gid, groups: groups.to_vec(), home: home.into() };
            assert_eq!(User::resolve(spec, PASSWD, GROUP), Ok(expected), "{spec}");
        }
    }

    #[test]
    fn rejects_unknown_names_and_reserved_ids() {
        for user in ["nobody", "broken", "all", "4294967295", "-1"] {
            assert_eq!(User::resolve(user, PASSWD, GROUP), Err(UserError::User(user.into())));
        }
        assert_eq!(User::resolve("web:staff", PASSWD, GROUP), Err(UserError::Group("staff".into())));
    }
}
