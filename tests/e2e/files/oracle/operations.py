"""Lists the operations of which programs consist, as templates of Python and of sh.

The Python templates use the functions in `interpreter.py`. A template's fields say what it does to
which file. The generator chooses paths that a task may use in that way, and updates its model of
the folder, so a new operation needs only a line here.

| Field      | The path of                                                                   |
| ---------- | ----------------------------------------------------------------------------- |
| `src`      | A regular file that is read.                                                  |
| `seen`     | A file that is read, perhaps through a symbolic link.                         |
| `opened`   | A file that Python's `open` opens for writing.                                |
| `through`  | A symbolic link through which Python's `open` writes.                         |
| `edited`   | A file that is changed in place in any other way.                             |
| `held`     | A file that a reader keeps open while it is changed in place.                 |
| `gone`     | A file that is removed, or that moves to `new` or `over`.                     |
| `over`     | A file that is replaced by another.                                           |
| `new`      | A file that doesn't exist yet.                                                |
| `temp`     | A file that exists only during the step.                                      |
| `link`     | A new symbolic link. Its text is `target`, which leads to `src`.              |
| `old_link` | A symbolic link that is removed.                                              |
| `dir`      | A folder that is read, and is copied if there is a `new_dir`.                 |
| `gone_dir` | A folder that is removed, or that moves to `new_dir`.                         |
| `new_dir`  | A folder that doesn't exist yet.                                              |

The other fields are values: a unique `word`, a `size`, a `mode` and a `time` in seconds.
"""

PYTHON = (
    "write('{new}', '{word}', {size})",
    "write('{new}', '{word}', {size}); show('{new}')",
    "write('{opened}', '{word}', {size})",
    "write('{opened}', '{word}', {size}, 'ab')",
    "append('{opened}', '{word}')",
    "append('{new}', '{word}')",
    "append('{through}', '{word}')",
    "patch('{opened}', '{word}')",
    "patch_keeping_time('{opened}', '{word}')",
    "add_row('{new}', '{word}')",
    "add_row('{opened}', '{word}')",
    "os.truncate('{edited}', {size})",
    "with open('{opened}', 'r+b') as file: file.truncate({size})",
    "os.rename('{gone}', '{new}')",
    "os.replace('{gone}', '{over}')",
    "write('{temp}', '{word}', {size}); os.replace('{temp}', '{over}')",
    "os.remove('{gone}')",
    "os.remove('{over}'); write('{over}', '{word}', {size})",
    "os.link('{opened}', '{temp}'); append('{opened}', '{word}'); show('{temp}'); "
    "os.remove('{temp}')",
    "os.link('{opened}', '{temp}'); append('{temp}', '{word}'); os.remove('{temp}')",
    "os.link('{gone}', '{new}'); append('{new}', '{word}'); show('{gone}'); os.remove('{gone}')",
    "os.symlink('{target}', '{link}')",
    "os.remove('{old_link}')",
    "os.mkdir('{new_dir}')",
    "os.makedirs('{new_dir}/deep/er')",
    "os.rename('{gone_dir}', '{new_dir}')",
    "shutil.rmtree('{gone_dir}')",
    "shutil.copytree('{dir}', '{new_dir}', symlinks=True)",
    "shutil.copyfile('{src}', '{new}')",
    "shutil.copy2('{src}', '{new}')",
    "shutil.copy2('{src}', '{opened}')",
    "shutil.copy2('{over}', '{temp}'); patch('{temp}', '{word}'); os.remove('{over}'); "
    "shutil.copy2('{temp}', '{over}'); os.remove('{temp}')",
    "shutil.copystat('{src}', '{edited}')",
    "write('{new}', '{word}', {size}); shutil.copystat('{src}', '{new}')",
    "os.chmod('{edited}', 0o{mode})",
    "os.utime('{edited}', ({time}, {time}))",
    "show_mapped('{seen}')",
    "patch_mapped('{opened}', '{word}')",
    "show('{seen}')",
    "show('{seen}'); show_status('{seen}')",
    "show_status('{seen}')",
    "show_folder('{dir}')",
    "print(sorted(os.listdir('{dir}')))",
    "with link_to_cwd() as here: show(here + '/{seen}')",
    "with link_to_cwd() as here: append(here + '/{opened}', '{word}')",
    "with open('{held}', 'rb', 0) as file: append('{held}', '{word}'); show_rest(file)",
    "with open('{held}', 'rb', 0) as file: file.read(1); patch('{held}', '{word}'); "
    "show_rest(file)",
)

SHELL = (
    "yes {word} | head -c {size} > {new}",
    "yes {word} | head -c {size} > {edited}",
    "yes {word} | head -c {size} >> {edited}",
    "echo {word} > {new}",
    "echo {word} >> {new}",
    "echo {word} >> {edited}",
    "[ -f {new} ] || echo heading > {new}; echo {word} >> {new}",
    "[ -f {edited} ] || echo heading > {edited}; echo {word} >> {edited}",
    "printf {word} | dd of={edited} conv=notrunc status=none",
    "dd if={src} of={new} bs=4096 status=none",
    "touch -r {edited} {temp}; printf {word} 1<> {edited}; touch -r {temp} {edited}; rm {temp}",
    "tr a-z A-Z < {over} > {temp}; touch -r {over} {temp}; mv {temp} {over}",
    "sed -i 1s/^/{word}/ {over}",
    "truncate -s {size} {edited}",
    "mv {gone} {new}",
    "mv {gone} {over}",
    "rm {gone}",
    "ln {edited} {temp}; echo {word} >> {edited}; cksum < {temp}; rm {temp}",
    "ln -s {target} {link}",
    "rm {old_link}",
    "mkdir {new_dir}",
    "mv {gone_dir} {new_dir}",
    "rm -r {gone_dir}",
    "cp {src} {new}",
    "cp {src} {edited}",
    "cp -p {src} {new}",
    "cp -a {src} {new}",
    "cp -a {src} {edited}",
    "cp -a {dir} {new_dir}",
    "mkdir {new_dir}; tar -C {dir} -cf - . | tar -C {new_dir} --no-same-owner -xf -",
    "cat {src} > {new}",
    "cat {src} >> {edited}",
    "chmod {mode} {edited}",
    "touch {new}",
    "touch {edited}",
    "touch -d @{time} {edited}",
    "touch -r {src} {edited}",
    "cksum < {seen}",
    "cat {seen} | cksum",
    "stat -c '%F %s %a' {seen}",
    "find {src} ! -newermt 2020-01-01 -printf '%T@'",
    "find {dir} -type f | sort",
    r"find {dir} ! -type d -printf '%p %y %s %m\n' | sort",
    "ls -A {dir}",
    "t=$(mktemp -d); ln -s /proc/self/cwd $t/here; cksum < $t/here/{seen}; rm -r $t",
    "(exec 3< {held}; echo {word} >> {held}; cksum <&3)",
)
