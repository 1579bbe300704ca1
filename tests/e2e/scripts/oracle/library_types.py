"""The types of the standard library, numpy and pandas that programs draw, and how each can change.

`census.py` lists the standard library's types, and `exclusions.py` says why some are not here. The
templates have the placeholders of `tables.py`. `test_types.py` checks that each change shows in
what a task reads, that reading changes nothing, and that the value can be pickled.
"""

from __future__ import annotations

import re

from tests.e2e.scripts.oracle.tables import Kind

PICKLED_ITERTOOLS = "itertools before Python 3.14"
"""The need of a program that copies an iterator of `itertools`."""


def kinds(
    names: str, value: str, read: str, *changes: str, imports: str = "", weight: float = 1
) -> list[Kind]:
    """Return a kind for each of the types in `names`, such as "collections: Counter UserDict".

    In `value`, `<C>` stands for the type. The types share the `weight`. `imports` names further
    modules that the templates use.
    """
    module, _, classes = names.partition(": ")
    package = module.partition(".")[0]
    needs = {"numpy": "numpy", "pandas": "pandas", "itertools": PICKLED_ITERTOOLS}.get(package, "")
    found = []
    for cls in classes.split():
        name = f"{module}.{cls}"
        variable = re.sub(r"\W+", "_", name).strip("_").upper()
        maker = f"make_{variable.lower()}"
        # A suffix such as "/view" tells several kinds of one type apart.
        built = value.replace("<C>", name.partition("/")[0]).replace("<v>", "v")
        imported = ", ".join([module, *imports.split()])
        found.append(
            Kind(
                name,
                variable,
                f"<m>{maker}(<v>)",
                f"repr([{read}])",
                changes,
                support=f"import {imported}\n\ndef {maker}(v):\n    return {built}",
                weight=weight / len(classes.split()),
                has_nodes=False,
                needs=needs,
            )
        )
    return found


def attributes(names: str, value: str, /, **values: str) -> list[Kind]:
    """Return the kinds for types that change through assignments of these attributes."""
    read = ", ".join(f"getattr(table, {name!r}, None)" for name in values)
    return kinds(names, value, read, *(f"<T>.{name} = {new}" for name, new in values.items()))


def iterators(names: str, value: str) -> list[Kind]:
    """Return the kinds for iterators, which the script advances and a task reads from a copy."""
    read = "list(itertools.islice(copy.deepcopy(table), 3))"
    return kinds(names, value, read, "next(<T>)", imports="copy itertools", weight=0.4)


_TEXT = "'t<v>'"
_NUMBERS = "list(range(<v>, <v> + 40))"
_PUT = "<T>['k<v>'] = <v>"
_LIST_CHANGES = "<T>.append(<v>)", "<T>[0] = <v>", "<T>.reverse()", "<T>.insert(1, <v>)"
_DICT_CHANGES = _PUT, "<T>['a'] = <v>", "<T>.update(b=<v>)", "<T>['a'] = <T>.pop('a', 0) + 1"
_HEADER_CHANGES = "<T>['X-<v>'] = 'yes'", "<T>.set_payload('t<v>')", "<T>.preamble = 't<v>'"
_MESSAGE = "table.items(), table.is_multipart() or table.get_payload(), table.preamble"
_DOCUMENT = "xml.dom.minidom.parseString('<a n=\"1\">text</a>')"

# fmt: off
CONTAINERS = [
    *kinds("builtins: list", "[1, <v>]", "table", *_LIST_CHANGES),
    *kinds("builtins: dict", "{'a': 1, 'b': <v>}", "table", *_DICT_CHANGES),
    *kinds("builtins: dict/equal_values", "{'a': 0}", "table", "<T>['a'] = {'0': 0.0, '0.0': -0.0, '-0.0': False, 'False': 0}[repr(<T>['a'])]"),
    *kinds("builtins: set", "{1, <v>}", "sorted(table)", "<T>.add(<v>)", "<T>.symmetric_difference_update({1})"),
    *kinds("builtins: bytearray", "<C>(b'abc')", "table", "<T>.extend(b'<v>')", "<T>[0] += 1", "<T>.reverse()"),
    *kinds("array: array", "<C>('d', [1, <v>])", "table", *_LIST_CHANGES),
    *kinds("collections: deque", "<C>([1, 2, <v>], 30)", "table", "<T>.appendleft(<v>)", "<T>.rotate()", "<T>[1] = <v>"),
    *kinds("collections: OrderedDict", "<C>(a=1, b=<v>)", "table, vars(table)", *_DICT_CHANGES, "<T>.move_to_end(next(iter(<T>)))", "<T>.note = <v>", weight=2),
    *kinds("collections: Counter", "<C>(a=1, b=<v>)", "table, vars(table)", *_DICT_CHANGES, "<T>.subtract('a')", "<T>.note = <v>"),
    *kinds("collections: defaultdict", "<C>(int, a=1)", "table", _PUT, "<T>[<v>]", "<T>.default_factory = list if <T>.default_factory is int else int", weight=2),
    *kinds("collections: ChainMap", "<C>({'a': 1}, {'b': <v>})", "table", *_DICT_CHANGES, "<T>.maps.reverse()", "<T>.maps[1]['c'] = <v>"),
    *kinds("collections: UserDict", "<C>(a=1, b=<v>)", "table", *_DICT_CHANGES),
    *kinds("collections: UserList", "<C>([1, <v>])", "table", *_LIST_CHANGES),
    *kinds("collections: UserString", "<C>('text')", "table", "<T>.data += '<v>'"),
    *kinds("collections.abc: KeysView ItemsView ValuesView", "<C>({'a': <v>})", "list(table)", "<T>._mapping[<v>] = <v>", weight=0.3),
    *kinds("types: SimpleNamespace", "<C>(a=[1])", "table", "<T>.b = <v>", "<T>.a.append(<v>)", "vars(<T>)['c'] = <v>"),
    *kinds("argparse: Namespace", "<C>(a=[1])", "table", "<T>.b = <v>", "<T>.a.append(<v>)"),
    *kinds("io: BytesIO", "<C>(b'abc')", "table.getvalue(), table.tell()", "<T>.write(b'<v>')", "<T>.seek(<T>.tell() + 1)", "<T>.getbuffer()[0] += 1"),
    *kinds("io: StringIO", "<C>('abc')", "table.getvalue(), table.tell()", "<T>.write('<v>')", "<T>.seek(<T>.tell() + 1)"),
    *kinds("graphlib: TopologicalSorter", "<C>({1: [2]})", "list(copy.deepcopy(table).static_order())", "<T>.add(<v>, 1)", imports="copy"),
    *kinds("shelve: Shelf", "<C>({})", "dict(table)", _PUT),
    *kinds("ctypes: c_byte c_ubyte c_short c_ushort c_int c_uint c_long c_ulong c_float c_double c_longdouble", "<C>(1)", "table.value", "<T>.value += 1"),
    *kinds("ctypes: c_bool", "<C>()", "table.value", "<T>.value = not <T>.value", weight=0.2),
    *kinds("ctypes: c_char", "<C>(b'a')", "table.value", "<T>.value = <T>.value[0] + 1", weight=0.2),
    *kinds("ctypes: c_wchar", "<C>('a')", "table.value", "<T>.value = chr(<v>)", weight=0.2),
    *kinds("ctypes.wintypes: POINT", "<C>(1, <v>)", "table.x, table.y", "<T>.x = <v>", "<T>.y += 1"),
]
CALLABLES = [
    *kinds("functools: partial", "<C>(dict, [('a', <v>)], b=1)", "table(), vars(table)", "<T>.keywords['b'] = <v>", "<T>.args[0].append(('k<v>', 1))", "<T>.note = <v>", weight=6),
    *kinds("operator: methodcaller", "<C>('__add__', [<v>])", "table([])", "<T>.__reduce__()[1][1].append(<v>)", weight=0.3),
    *kinds("types: MethodType", "collections.UserList([<v>]).copy", "table()", "<T>.__self__.append(<v>)", imports="collections"),
    *kinds("types: BuiltinFunctionType", "{'a': <v>}.get", "table('a')", "<T>.__self__['a'] = <v>"),
    *kinds("types: MethodWrapperType", "[<v>].__len__", "table()", "<T>.__self__.append(<v>)", weight=0.5),
    *kinds("inspect: BoundArguments", "inspect.signature(divmod).bind(1, <v>)", "table.args", "<T>.arguments['x'] = <v>"),
    *kinds("contextlib: nullcontext", "<C>([<v>])", "table.enter_result", "<T>.enter_result.append(<v>)", "<T>.enter_result = [<v>]"),
]
NUMBERS = [
    *kinds("decimal: Context", "<C>(prec=10)", "table.copy().divide(200, 3), table.rounding, table.Emax, table.traps[decimal.Underflow], table.flags[decimal.Clamped]", "<T>.prec += 1", "<T>.Emax = <v>", "<T>.rounding = 'ROUND_UP' if <T>.rounding == 'ROUND_DOWN' else 'ROUND_DOWN'", "<T>.traps[<m>decimal.Underflow] ^= True", "<T>.flags[<m>decimal.Clamped] ^= True", weight=6),
    *kinds("random: Random", "<C>(<v>)", "copy.copy(table).random(), table.gauss_next", "<T>.seed(<v>)", "<T>.random()", "<T>.gauss(0, 1)", imports="copy", weight=2),
    *kinds("calendar: Calendar TextCalendar HTMLCalendar LocaleTextCalendar LocaleHTMLCalendar", "<C>()", "list(table.iterweekdays())", "<T>.firstweekday += 1"),
]
ITERATORS = [
    *iterators("builtins: enumerate reversed zip", f"<C>({_NUMBERS})"),
    *iterators("builtins: map filter", f"<C>(abs, {_NUMBERS})"),
    *iterators("builtins: iter/list", f"iter({_NUMBERS})"),
    *iterators("builtins: iter/range", "iter(range(<v>))"),
    *iterators("itertools: accumulate chain cycle product zip_longest", f"<C>({_NUMBERS})"),
    *iterators("itertools: combinations combinations_with_replacement permutations", f"<C>({_NUMBERS}, 2)"),
    *iterators("itertools: islice", f"<C>({_NUMBERS}, 30)"),
    *iterators("itertools: compress", f"<C>({_NUMBERS}, [1] * 40)"),
    *iterators("itertools: dropwhile filterfalse", f"<C>(callable, {_NUMBERS})"),
    *iterators("itertools: takewhile", f"<C>(abs, {_NUMBERS})"),
    *iterators("itertools: starmap", "<C>(pow, [(n, 2) for n in range(<v>)])"),
    *kinds("itertools: count repeat", "<C>(<v>, <v>)", "table", "next(<T>)"),
    *kinds("itertools: groupby", f"<C>({_NUMBERS})", "next(copy.deepcopy(table))[0]", "next(<T>)", imports="copy", weight=0.2),
]
TEXT = [
    *kinds("string: Template", "<C>('$a')", "table.substitute(a=i)", "<T>.template += ' <v>'"),
    *attributes("textwrap: TextWrapper", "<C>()", width="<v>", initial_indent=_TEXT),
    *attributes("reprlib: Repr", "<C>()", maxlist="<v>", maxstring="<v>"),
    *attributes("json: JSONEncoder", "<C>()", indent="<v>", item_separator=_TEXT),
    *attributes("csv: excel excel_tab unix_dialect", "<C>()", lineterminator=_TEXT),
    *kinds("csv: Sniffer", "<C>()", "table.preferred", "<T>.preferred.append('<v>')"),
    *kinds("difflib: SequenceMatcher", "<C>(None, 'abc', 'abd')", "table.a, table.b, copy.deepcopy(table).ratio()", "<T>.set_seq1('ab<v>')", "<T>.set_seq2('b<v>')", imports="copy"),
    *kinds("shlex: shlex", "<C>('a b c')", "list(copy.deepcopy(table)), table.wordchars", "<T>.push_token('<v>')", "<T>.wordchars += '-'", imports="copy"),
    *kinds("configparser: ConfigParser RawConfigParser", "<C>({'a': '1'})", "{name: dict(table[name]) for name in table}", "<T>['s<v>'] = {'b': '2'}", "<T>['DEFAULT']['a'] = '<v>'", "<T>.read_string('[s]\\nc = <v>')", weight=2),
    *kinds("configparser: SectionProxy", "configparser.ConfigParser()['DEFAULT']", "dict(table)", "<T>['a'] = '<v>'"),
    *kinds("optparse: Values", "<C>({'a': 1})", "vars(table)", "<T>.a = <v>", "<T>.ensure_value('b<v>', 1)"),
    *kinds("optparse: OptionParser", "<C>()", "table.defaults", "<T>.add_option('--o<v>', default=1)", "<T>.set_defaults(a=<v>)"),
    *attributes("optparse: Option", "<C>('-a')", default="<v>", help=_TEXT),
    *kinds("argparse: ArgumentParser", "<C>('program')", "table.parse_args([])", "<T>.add_argument('--o<v>', default=1)", "<T>.set_defaults(a=<v>)"),
    *attributes("argparse: Action BooleanOptionalAction", "<C>(['--a'], 'a')", default="<v>", help=_TEXT),
    *kinds("gettext: NullTranslations GNUTranslations", "<C>()", "table.info()", "<T>.info()['a'] = <v>", weight=0.5),
    *kinds("html.parser: HTMLParser", "<C>()", "table.getpos(), table.rawdata", "<T>.feed('<p>t<v></p>')"),
    *kinds("mimetypes: MimeTypes", "<C>()", "table.guess_type('a.own')", "<T>.add_type('text/t<v>', '.own')", weight=0.5),
    *kinds("codecs: IncrementalEncoder IncrementalDecoder", "<C>()", "table.errors", "<T>.errors = 't<v>'", weight=0.5),
    *kinds("ast: Module", "ast.parse('a = 1')", "ast.dump(table)", "<T>.body[0].value.value = <v>", "<T>.body.append(<m>ast.Pass())"),
    *attributes("doctest: Example", "<C>('1', '1')", want=_TEXT),
    *attributes("plistlib: UID", "<C>(1)", data="<v>"),
]
RECORDS = [
    *kinds("logging: Logger", "logging.getLogger(f'{__name__}.{<v>}')", "table.level", "<T>.setLevel(<v>)"),
    *kinds("logging: LoggerAdapter", "<C>(logging.getLogger('adapted'), {'a': 1})", "table.extra", "<T>.extra['a'] = <v>", "<T>.extra = {'b': <v>}", weight=2),
    *kinds("logging: Formatter", "<C>('%(message)s')", "table.datefmt, table.default_msec_format", "<T>.datefmt = '<v>'", "<T>.default_msec_format = '<v>'", weight=2),
    *attributes("logging: Filter", "<C>('a')", name=_TEXT),
    *attributes("logging: NullHandler", "<C>()", level="<v>"),
    *attributes("logging: LogRecord", "<C>('a', 10, 'a.py', 1, 'text', (), None)", msg=_TEXT, levelno="<v>"),
    *attributes("subprocess: CompletedProcess", "<C>(['a'], 0)", returncode="<v>", stdout=_TEXT),
    *attributes("tarfile: TarInfo", "<C>('a')", size="<v>", name=_TEXT),
    *attributes("zipfile: ZipInfo", "<C>('a')", external_attr="<v>", filename=_TEXT),
    *attributes("traceback: FrameSummary", "<C>('a.py', 1, 'f', line='')", lineno="<v>", name=_TEXT),
    *kinds("traceback: StackSummary", "<C>()", "len(table)", "<T>.append(<m>traceback.FrameSummary('a.py', <v>, 'f', line=''))", weight=0.5),
    *attributes("tracemalloc: Filter", "<C>(True, 'a.py')", lineno="<v>"),
    *attributes("pstats: FunctionProfile", "<C>('1', 0, 0, 0, 0, 'a.py', 1)", tottime="<v>"),
    *kinds("pstats: StatsProfile", "<C>(0, {})", "table", "<T>.total_tt = <v>", "<T>.func_profiles['f'] = <v>", weight=0.5),
    *attributes("importlib.machinery: ModuleSpec", "<C>('a', None)", origin=_TEXT),
    *attributes("venv: EnvBuilder", "<C>()", prompt=_TEXT),
    *kinds("builtins: ValueError KeyError OSError", "<C>('text')", "table.args, vars(table)", "<T>.args = (<v>,)", "<T>.add_note('<v>')", "<T>.code = <v>"),
]
INTERNET = [
    *kinds("email.message: Message EmailMessage", "<C>()", _MESSAGE, *_HEADER_CHANGES),
    *kinds("email.mime.text: MIMEText", "<C>('text')", _MESSAGE, *_HEADER_CHANGES, weight=0.5),
    *kinds("mailbox: Message MaildirMessage mboxMessage MHMessage BabylMessage MMDFMessage", "<C>()", _MESSAGE, *_HEADER_CHANGES, weight=0.5),
    *kinds("email.header: Header", "<C>('a')", "table.encode()", "<T>.append('<v>')"),
    *attributes("email.charset: Charset", "<C>('utf-8')", output_charset=_TEXT),
    *kinds("http.cookies: BaseCookie SimpleCookie", "<C>('a=1')", "table.output()", "<T>['k<v>'] = '1'", "<T>['a']['path'] = '/<v>'"),
    *kinds("http.cookies: Morsel", "http.cookies.SimpleCookie('a=1')['a']", "table.output()", "<T>['path'] = '/<v>'", "<T>.set('a', '<v>', '<v>')"),
    *attributes("http.cookiejar: Cookie", "<C>(0, 'a', '1', *[None] * 2, '', *[None] * 9, {})", value=_TEXT, expires="<v>"),
    *kinds("http.cookiejar: DefaultCookiePolicy", "<C>()", "table.blocked_domains()", "<T>.set_blocked_domains(['<v>.invalid'])", weight=0.5),
    *kinds("urllib.request: Request", "<C>('http://a.invalid')", "table.full_url, table.header_items(), table.data", "<T>.add_header('A', '<v>')", "<T>.full_url += '/<v>'", "<T>.data = b'<v>'"),
    *kinds("urllib.request: HTTPPasswordMgr HTTPPasswordMgrWithDefaultRealm HTTPPasswordMgrWithPriorAuth", "<C>()", "table.find_user_password('r', 'a.invalid')", "<T>.add_password('r', 'a.invalid', 'u', '<v>')", weight=0.5),
    *kinds("urllib.robotparser: RobotFileParser", "<C>()", "table.site_maps()", "<T>.parse(['Sitemap: /<v>'])", weight=0.5),
    *kinds("wsgiref.headers: Headers", "<C>()", "table.items()", "<T>['A'] = '<v>'"),
    *kinds("xml.etree.ElementTree: Element", "<C>('a')", "xml.etree.ElementTree.tostring(table)", "<T>.set('n', '<v>')", "<T>.text = '<v>'", "<T>.append(<T>.makeelement('b', {}))", weight=2),
    *kinds("xml.etree.ElementTree: ElementTree", "<C>(xml.etree.ElementTree.Element('a'))", "table.getroot().attrib", "<T>.getroot().set('n', '<v>')"),
    *attributes("xml.etree.ElementTree: QName", "<C>('a')", text=_TEXT),
    *kinds("xml.dom.minidom: Document", _DOCUMENT, "table.toxml()", "<T>.documentElement.setAttribute('n', '<v>')", "<T>.documentElement.firstChild.data = '<v>'", "<T>.appendChild(<T>.createComment('<v>'))"),
    *kinds("xml.sax: InputSource", "<C>()", "table.getSystemId()", "<T>.setSystemId('<v>')", weight=0.5),
    *attributes("xmlrpc.client: Binary", "<C>(b'a')", data="b'<v>'"),
    *attributes("xmlrpc.client: DateTime", "<C>('20200101T00:00:00')", value=_TEXT),
]

_ARRAY = "table.tolist(), table.dtype.str"
_ARRAY_CHANGES = "<T>[0] = <v>", "<T>[...] += 1", "<T>.flat[-1] = <v>", "<T>.fill(<v>)"
NUMPY = [
    *kinds("numpy: ndarray", "numpy.arange(6.0).reshape(2, 3)", _ARRAY, *_ARRAY_CHANGES, "<T>.resize(<T>.shape[::-1])", weight=2),
    *kinds("numpy: ndarray/large", "numpy.arange(5000)", "table[:2].tolist(), int(table[2501]), int(table.sum())", *_ARRAY_CHANGES, "<T>[2501] = <v>", "<T>[:2] = <T>[1::-1] + [1, -1]"),
    *kinds("numpy: ndarray/strided", "numpy.arange(24).reshape(4, 6)[::2, ::-2]", _ARRAY, *_ARRAY_CHANGES),
    *kinds("numpy: ndarray/fortran", "numpy.ones((2, 3), order='F')", _ARRAY, *_ARRAY_CHANGES),
    *kinds("numpy: ndarray/objects", "numpy.array([[1], {}], dtype=object)", _ARRAY, "<T>[0].append(<v>)", "<T>[1] = <v>"),
    *kinds("numpy: ndarray/strings", "numpy.array(['a' * 30, 'b'], dtype='T')", "table.tolist()", "<T>[0] = '<v>' * 10", "<T>[1] = '<v>'"),
    *kinds("numpy: ndarray/dates", "numpy.array([1, 2], dtype='M8[D]')", _ARRAY, "<T>[0] = <v>", "<T>.view('i8')[...] += 1", weight=0.5),
    *kinds("numpy: ndarray/structured", "numpy.zeros(2, dtype=[('a', 'i4'), ('b', 'O')])", "table.tolist(), table.dtype.names", "<T>['a'][0] = <v>", "<T>[0][1] = [<v>]", "<T>.dtype.names = 'a', 'b<v>'"),
    *kinds("numpy: recarray", "numpy.rec.fromrecords([(1, 2.0)], names='a,b')", "table.tolist()", "<T>.a[0] = <v>", "<T>.b = <v>", weight=0.5),
    *kinds("numpy.ma: MaskedArray", "<C>([1.0, 2.0, 3.0], mask=[0, 1, 0])", "table.data.tolist(), table.mask.tolist(), float(copy.deepcopy(table).fill_value)", "<T>[0] = <v>", "<T>.mask[2] ^= True", "<T>.fill_value = <v>", "<T>.data[1] = <v>", imports="copy", weight=3),
    *kinds("numpy.random: Generator", "numpy.random.default_rng(<v>)", "copy.deepcopy(table).random(), table.bit_generator.seed_seq.n_children_spawned", "<T>.random()", "<T>.bit_generator.advance(<v>)", "<T>.spawn(1)", imports="copy", weight=2),
    *kinds("numpy.random: RandomState", "<C>(<v>)", "copy.deepcopy(table).normal()", "<T>.seed(<v>)", "<T>.normal()", imports="copy"),
    *kinds("numpy.random: PCG64 MT19937 Philox SFC64", "<C>(<v>)", "copy.deepcopy(table).random_raw()", "<T>.random_raw()", imports="copy"),
    *kinds("numpy.random: SeedSequence", "<C>(<v>)", "table.n_children_spawned", "<T>.spawn(2)", weight=0.5),
    *kinds("numpy.polynomial: Polynomial", "<C>([1.0, <v>])", "float(table(i + 1))", "<T>.coef[0] = <v>", weight=0.5),
]

_FRAME = "table.to_dict(), table.index.name, table.attrs, list(map(str, table.dtypes))"
_LABEL_CHANGES = "<T>.index.name = 't<v>'", "<T>.attrs['a'] = <v>", "<T>.index += 1"
PANDAS = [
    *kinds("pandas: DataFrame", "<C>({'a': [1, <v>], 'b': ['x', 'y']})", _FRAME, "<T>.iloc[0, 0] = <v>", "<T>['c<v>'] = 1.5", "<T>.iloc[1, 1] = 't<v>'", "<T>.columns = ['a<v>', *<T>.columns[1:]]", "<T>.loc[<v>] = <T>.iloc[0]", *_LABEL_CHANGES, weight=3),
    *kinds("pandas: DataFrame/large", "<C>({'a': range(5000), 'b': 0.5})", "table.sum().tolist(), table.index.name, table.attrs, int(table.index[0])", "<T>.iloc[2501, 0] = <v>", "<T>['b'] += 1", *_LABEL_CHANGES),
    *kinds("pandas: Series", "<C>([1.0, <v>])", "table.to_dict(), table.name, table.index.name, table.attrs", "<T>.iloc[0] = <v>", "<T>.loc[<v>] = 1", "<T>.name = 't<v>'", *_LABEL_CHANGES, weight=2),
    *kinds("pandas: Series/objects", "<C>([[1], [<v>]])", "table.tolist()", "<T>.iloc[0].append(<v>)"),
    *kinds("pandas: Series/nullable", "<C>([1, None], dtype='Int64')", "table.tolist()", "<T>.iloc[0] = <v>", "<T>.iloc[1] = <v> if <T>.isna().iloc[1] else None"),
    *kinds("pandas: Series/categorical", "<C>(['x', 'y'], dtype='category')", "table.tolist()", "<T>.iloc[0] = 'y' if <T>.iloc[0] == 'x' else 'x'"),
    *kinds("pandas: Index CategoricalIndex DatetimeIndex", "<C>([1, <v>])", "table.name, len(table)", "<T>.name = 't<v>'"),
    *kinds("pandas: RangeIndex", "<C>(<v>)", "table.name, len(table)", "<T>.name = 't<v>'", weight=0.5),
    *kinds("pandas: MultiIndex", "<C>.from_tuples([(1, 'a'), (<v>, 'b')])", "list(table.names), len(table)", "<T>.names = ['a', 't<v>']", weight=0.5),
    *kinds("pandas: Categorical", "<C>(['x', 'y'])", "list(table), table.categories.name", "<T>[0] = 'y' if <T>[0] == 'x' else 'x'", "<T>.categories.name = 't<v>'"),
]
# fmt: on

STANDARD = [*CONTAINERS, *CALLABLES, *NUMBERS, *ITERATORS, *TEXT, *RECORDS, *INTERNET]
