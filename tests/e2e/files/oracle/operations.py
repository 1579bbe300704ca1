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

The operations in `PYTHON_IDENTITY` and `SHELL_IDENTITY` depend on a file's identity. They give it a
second name, or keep it open or mapped while it is changed or renamed. A task may need a plain copy
of the job's folder for those. An overlay must be enough for all others.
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
    "with temporary() as path: write(path, '{word}', {size}); os.replace(path, '{over}')",
    "with temporary() as path: os.rename('{gone}', path); os.rename(path, '{new}')",
    "write('{temp}', '{word}', {size}); os.link('{temp}', '{new}'); show_same('{temp}', '{new}'); "
    "os.remove('{temp}')",
    "os.symlink('{target}', '{link}')",
    "os.remove('{old_link}')",
    "os.mkdir('{new_dir}')",
    "os.makedirs('{new_dir}/deep/er')",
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
    "with descriptor('{dir}') as folder: print(sorted(os.listdir(folder)))",
)

PYTHON_IDENTITY = (
    "os.link('{opened}', '{temp}'); append('{opened}', '{word}'); show('{temp}'); "
    "os.remove('{temp}')",
    "os.link('{opened}', '{temp}'); append('{temp}', '{word}'); os.remove('{temp}')",
    "os.link('{gone}', '{new}'); append('{new}', '{word}'); show('{gone}'); os.remove('{gone}')",
    "os.link('{src}', '{temp}'); show_same('{src}', '{temp}'); os.remove('{temp}')",
    "append('{opened}', '{word}'); os.link('{opened}', '{temp}'); show_same('{opened}', '{temp}'); "
    "os.remove('{temp}')",
    "with temporary() as path: os.link('{src}', path); show_same('{src}', path); show(path)",
    "with temporary() as path: write(path, '{word}', {size}); os.link(path, '{new}'); "
    "show_same(path, '{new}')",
    "with temporary() as path: write('{new}', '{word}', {size}); os.link('{new}', '{temp}'); "
    "os.rename('{temp}', path); show_same(path, '{new}')",
    "with temporary() as path, open(path, 'wb') as file: os.rename(path, '{new}'); "
    "show_same(file.fileno(), '{new}')",
    "os.rename('{gone_dir}', '{new_dir}')",
    "with descriptor('{gone_dir}') as folder: os.rename('{gone_dir}', '{new_dir}'); "
    "print(sorted(os.listdir(folder))); show_same(folder, '{new_dir}')",
    "with temporary() as path, descriptor('{gone_dir}') as folder: os.rename('{gone_dir}', path); "
    "show_same(folder, path); os.rename(path, '{new_dir}'); print(sorted(os.listdir(folder)))",
    "with mapping('{held}') as mapped: patch('{held}', '{word}'); show_rest(mapped)",
    "with mapping('{held}') as mapped: write('{held}', '{word}', os.path.getsize('{held}')); "
    "show_rest(mapped)",
    "with mapping('{held}') as mapped: os.rename('{held}', '{temp}'); patch('{temp}', '{word}'); "
    "os.rename('{temp}', '{held}'); show_rest(mapped)",
    "with descriptor('{held}') as file: patch('{held}', '{word}'); show_mapped(os.dup(file))",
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
    "ln -s {target} {link}",
    "rm {old_link}",
    "mkdir {new_dir}",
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
    "t=$(mktemp -d); echo {word} > $t/file; mv $t/file {new}; rmdir $t",
)

SHELL_IDENTITY = (
    "ln {edited} {temp}; echo {word} >> {edited}; cksum < {temp}; rm {temp}",
    "ln {src} {temp}; [ {src} -ef {temp} ] && echo same; rm {temp}",
    "cp -l {src} {temp}; find {temp} -samefile {src}; rm {temp}",
    "t=$(mktemp -d); ln {src} $t/file; [ {src} -ef $t/file ] && echo same; rm -r $t",
    "t=$(mktemp -d); cp -al {dir} $t/copy; "
    "for name in $(ls {dir}); do [ {dir}/$name -ef $t/copy/$name ] && echo $name; done; rm -r $t",
    "mv {gone_dir} {new_dir}",
    "(exec 3< {gone_dir}; mv {gone_dir} {new_dir}; ls -A /proc/self/fd/3/)",
    "(cd {gone_dir}; (cd $OLDPWD; mv {gone_dir} {new_dir}); ls -A)",
    "(exec 3< {held}; echo {word} >> {held}; cksum <&3)",
)
