// Writes letters for the application in letters.py, as post.c does. Build it in this folder with:
//
//     rustc --edition 2024 --crate-type cdylib -o libpost.so post.rs

use std::ffi::{c_char, c_int, CStr, CString};
use std::fs::{rename, File};
use std::io::{ErrorKind, Write};

/// As in oncekeeper.h.
#[repr(C)]
pub struct Task {
    id: *const c_char,
    handler: *const c_char,
    arguments: *const c_char,
    fence: u64,
    attempt: u32,
    ttr_ms: u32,
}

const DONE: c_int = 0;
const FAILED: c_int = 1;
const REFUSED: c_int = 2;
const DOUBT: c_int = 3;

fn text<'a>(pointer: *const c_char) -> &'a str {
    unsafe { CStr::from_ptr(pointer) }.to_str().unwrap_or("")
}

fn write_letter(path: &str, to: &str) -> std::io::Result<()> {
    let half = format!("{path}.new");
    let mut file = File::create(&half)?;
    writeln!(file, "Dear {to}")?;
    file.sync_all()?;
    rename(&half, path) // the whole effect happens here
}

/// Returns how the task ended, and its result or what went wrong.
fn handle(task: &Task) -> (c_int, String) {
    // Use a crate for JSON in your own code: this takes only one name without special characters.
    let arguments = text(task.arguments);
    let to = arguments.strip_prefix("{\"to\":\"").and_then(|rest| rest.strip_suffix("\"}")).unwrap_or("");
    if to.is_empty() || to.contains(['"', '\\']) {
        return (REFUSED, "a letter needs an address".into());
    }
    match write_letter(&format!("{}.letter", text(task.id)), to) {
        Ok(()) => (DONE, "\"sent\"".into()),
        Err(error) => (FAILED, error.to_string()), // there is no letter: tried again
    }
}

// A panic in one of these functions ends the process, and the task is in doubt.

#[unsafe(no_mangle)]
pub extern "C" fn oncekeeper_handle(task: &Task, answer: &mut *mut c_char) -> c_int {
    let (ended, said) = handle(task);
    *answer = CString::new(said).unwrap_or_default().into_raw();
    ended
}

#[unsafe(no_mangle)]
pub extern "C" fn oncekeeper_check(task: &Task) -> c_int {
    match std::fs::metadata(format!("{}.letter", text(task.id))) {
        Ok(_) => DONE,
        Err(error) if error.kind() == ErrorKind::NotFound => FAILED,
        Err(_) => DOUBT,
    }
}

#[unsafe(no_mangle)]
pub extern "C" fn oncekeeper_release(answer: *mut c_char) {
    drop(unsafe { CString::from_raw(answer) });
}
