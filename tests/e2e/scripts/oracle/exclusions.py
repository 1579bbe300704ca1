"""The public types of the standard library that programs don't draw, by reason.

A line names a module and some of its types, and `*` matches anything. A type that is drawn may
match too. Types that a version lacks do no harm. Exceptions, metaclasses, abstract classes, enums
and subclasses of immutable built-in types need no entry, and neither do the modules that need a
display (see `census.py`).
"""

from __future__ import annotations

NEWEST_PYTHON = 3, 15
"""The table is complete for the versions from 3.11 to this one."""

EXCLUSIONS = {
    "drawn by python_315.py": """
        annotationlib: ForwardRef
        builtins: frozendict sentinel
    """,
    "immutable, or without public state": """
        builtins: complex object range slice
        contextlib: suppress
        dataclasses: InitVar
        datetime: *
        decimal: Decimal
        difflib: Differ HtmlDiff
        email.headerregistry: Address Group
        email.policy: Compat32 EmailPolicy
        fractions: Fraction
        inspect: Parameter Signature
        ipaddress: *
        operator: attrgetter itemgetter
        pathlib: *
        pprint: PrettyPrinter
        sqlite3: PrepareProtocol
        statistics: NormalDist
        string: Formatter
        string.templatelib: *
        tracemalloc: *
        types: *DescriptorType EllipsisType GenericAlias NoneType NotImplementedType UnionType
        typing: *
        uuid: UUID
        zoneinfo: ZoneInfo
    """,
    "a base class, a mixin or a protocol, whose state is that of the user's subclass": """
        abc: ABC
        ast: NodeTransformer NodeVisitor
        cmd: Cmd
        codecs: Codec
        collections.abc: MappingView
        configparser: *Interpolation
        contextlib: ContextDecorator
        csv: Dialect
        ctypes: Array *Structure *Union
        http.cookiejar: CookiePolicy
        logging: BufferingFormatter
        numbers: Number
        optparse: OptionContainer
        wsgiref.types: *
        xml.dom: Node UserDataHandler
        xml.sax: *Handler
    """,
    "a part or a close variant of a type that is drawn": """
        argparse: *Formatter FileType
        ast: *
        configparser: ConverterMapping
        ctypes: c_*_complex
        ctypes.wintypes: *
        email.contentmanager: *
        email.headerregistry: *
        email.mime: *
        optparse: *Formatter OptionGroup
        traceback: TracebackException
        xml.dom: minicompat.* minidom.* NodeFilter.*
    """,
    "holds or stands for a file, a connection, a lock, a thread or a process": """
        asyncio: *
        codecs: Stream*
        compression: *
        concurrent: *
        contextlib: *ExitStack *closing chdir redirect_*
        csv: DictReader DictWriter
        filecmp: dircmp
        fileinput: FileInput
        ftplib: *
        http: client.* cookiejar.*Jar server.*
        imaplib: *
        io: Buffered* FileIO TextIOWrapper
        logging: *Handler handlers.*
        mailbox: Babyl MH MMDF Mailbox Maildir mbox
        multiprocessing: *
        netrc: netrc
        os: DirEntry
        poplib: *
        queue: *
        random: SystemRandom
        sched: scheduler
        select: *
        selectors: *
        shelve: BsdDbShelf DbfilenameShelf
        smtplib: *
        socket: socket
        socketserver: *
        ssl: *
        subprocess: Popen
        tarfile: TarFile
        tempfile: *
        threading: *
        urllib: request.*Handler request.*Processor request.*pener* response.*
        wave: *
        wsgiref: handlers.* simple_server.* util.*
        xmlrpc: client.*Transport client.MultiCall* client.Server* server.*
        zipfile: *ZipFile Path
    """,
    "holds a pointer, a weak reference or other state that pickle refuses": """
        ctypes: *DLL LibraryLoader c_*_p py_object
        hmac: HMAC
        json: JSONDecoder encoder.c_make_encoder scanner.make_scanner
        weakref: finalize
    """,
    "reads or writes a stream, and lives for one document": """
        email: feedparser.* generator.* parser.*
        logging.config: *
        xml: dom.expatbuilder.* dom.pulldom.* dom.xmlbuilder.* sax.*.*
        xml.etree.ElementTree: C14NWriterTarget XMLPullParser
        xmlrpc.client: ExpatParser Marshaller Unmarshaller
    """,
    "a part of a definition, and no value": """
        dataclasses: Field
        enum: *
        functools: cached_property partialmethod singledispatchmethod
        types: DynamicClassAttribute
        warnings: deprecated
    """,
    "imports, inspects, tests or runs code": """
        bdb: *
        code: *
        codeop: *
        dis: *
        doctest: *
        importlib: *
        inspect: BlockFinder
        modulefinder: *
        pdb: *
        pkgutil: *
        profile: *
        profiling: *
        pstats: Stats
        pyclbr: *
        rlcompleter: *
        site: StartupState
        symtable: *
        timeit: *
        trace: *
        unittest: *
        warnings: catch_warnings
        zipimport: *
    """,
    "removed in Python 3.12 or 3.13": """
        asynchat: *
        asyncore: *
        cgi: *
        cgitb: *
        chunk: *
        configparser: SafeConfigParser
        imp: *
        nntplib: *
        pipes: *
        smtpd: *
        sunau: *
        telnetlib: *
        xdrlib: *
    """,
}


def patterns() -> list[str]:
    """Return a pattern for each entry, such as "decimal.Decimal" or "asyncio.*"."""
    lines = (line.strip().partition(": ") for line in "".join(EXCLUSIONS.values()).splitlines())
    return [f"{module}.{name}" for module, _, names in lines for name in names.split()]
