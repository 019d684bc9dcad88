"""Uses a database through the unchanged SQLAlchemy and Alembic. The argument is a node's HTTP address."""

import sys
from unittest import TestCase

from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy import Column, ForeignKey, Integer, String, create_engine, select, text
from sqlalchemy.orm import Session, declarative_base

Base = declarative_base()


class Author(Base):
    __tablename__ = "authors"
    id = Column(Integer, primary_key=True)
    name = Column(String, nullable=False)


class Post(Base):
    __tablename__ = "posts"
    id = Column(Integer, primary_key=True)
    author = Column(ForeignKey("authors.id", ondelete="CASCADE"))


engine = create_engine(f"sqlite+libsql://{sys.argv[1]}/v1/libsql/ada/blog")
with engine.begin() as connection:
    migration = Operations(MigrationContext.configure(connection))
    migration.create_table("authors", Column("id", Integer, primary_key=True), Column("nick", String))
    with migration.batch_alter_table("authors") as table:
        table.alter_column("nick", new_column_name="name", nullable=False)
Base.metadata.create_all(engine)

with Session(engine) as session:
    with session.begin():
        session.execute(text("BEGIN"))
        session.add(ada := Author(name="Ada"))
        session.flush()
        session.add(Post(author=ada.id))
    session.add(Author(name="Bob"))
    assert session.scalars(select(Author.name)).all() == ["Ada", "Bob"]
    session.rollback()
    with TestCase().assertRaisesRegex(Exception, "FOREIGN KEY constraint failed"), session.begin():
        session.add(Post(author=99))

# Rebuilding a table must keep the rows that refer to it.
with engine.begin() as connection, Operations(MigrationContext.configure(connection)).batch_alter_table("authors") as table:
    table.alter_column("name", nullable=True)

engine.dispose()
with Session(engine) as session:
    assert session.execute(select(Author.name, Post.id).outerjoin(Post, full=True)).all() == [("Ada", 1)]
