//! Clients work while handled signals interrupt the system calls of every thread.

use std::{fs, mem, ptr, thread};

use crate::{TIMEOUT, admin, exclusive_cluster, next};

extern "C" fn ignore(_: libc::c_int) {}

/// Runs `work` while sending a signal to every other thread of the process, over and over.
fn in_a_storm(work: impl FnOnce() + Send) {
    // SAFETY: the handler does nothing. Without SA_RESTART, the most calls are interrupted.
    unsafe {
        let mut action: libc::sigaction = mem::zeroed();
        action.sa_sigaction = ignore as *const () as usize;
        assert_eq!(libc::sigaction(libc::SIGUSR1, &action, ptr::null_mut()), 0);
    }
    thread::scope(|scope| {
        let worker = scope.spawn(work);
        while !worker.is_finished() {
            for task in fs::read_dir("/proc/self/task").unwrap().flatten() {
                let id: libc::pid_t = task.file_name().to_str().unwrap().parse().unwrap();
                // SAFETY: the calls touch no memory.
                unsafe {
                    if id != libc::gettid() {
                        libc::syscall(libc::SYS_tgkill, libc::getpid(), id, libc::SIGUSR1);
                    }
                }
            }
        }
    });
}

#[test]
fn requests_locks_and_watches_work_in_a_storm_of_signals() {
    let _cluster = exclusive_cluster();
    in_a_storm(|| {
        for _ in 0..10 {
            let kv = admin();
            let mut watch = kv.watch("storm").start().unwrap();
            let lock = kv.lock("storm").ttl(TIMEOUT).acquire().unwrap();
            let written = kv.put("storm", "value").wait().unwrap().mod_revision;
            assert_eq!(next(&mut watch).item.unwrap().mod_revision, written);
            for _ in 0..50 {
                assert_eq!(kv.get("storm").wait().unwrap().unwrap().mod_revision, written);
            }
            assert!(lock.is_held());
        }
    });
}

#[test]
fn clients_start_in_a_storm_of_signals() {
    let _cluster = exclusive_cluster();
    in_a_storm(|| {
        for _ in 0..300 {
            dkv::Client::connect_insecure(["localhost:1"]).unwrap();
        }
    });
}
