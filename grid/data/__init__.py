"""Tables, files, collections and streams: what other libraries do, made to run on the grid.

Everything here runs in users' processes and stands on the API that scripts use. Each part imports
its library only when it is used, so a job needs only the packages of the parts that it uses.
"""
